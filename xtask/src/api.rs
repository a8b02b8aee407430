//! `cargo xtask api`: measures the public surface of the published crates.
//!
//! The surface is read from the source, so the task needs no build and no nightly toolchain.
//!
//! All features count as enabled. A function is a free function, an inherent `pub fn`, or a method that a trait declares. It is documented
//! if a path without `internal` and without `#[doc(hidden)]` leads to it.

mod attributes;
mod macros;
mod modules;
mod surface;

use std::path::{Path, PathBuf};

pub(crate) use self::surface::{Function, Surface};
use crate::workspace::{self, Package};
use crate::{Outcome, shell};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also print each function, with its file and line
    #[arg(long)]
    list: bool,
    /// Measure the checkout in DIR instead of this one
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

pub(crate) fn run(args: Args) -> Outcome {
    let root = args.root.as_deref().unwrap_or(workspace::root());
    let root = root.canonicalize().map_err(|e| format!("{}: {e}", root.display()))?;
    let workspace = workspace::load_from(&root)?;

    let mut rows = Vec::new();
    for package in workspace.packages.iter().filter(|package| workspace::is_published(package)) {
        let functions = library(&root, package)?.map(|surface| surface.functions).unwrap_or_default();
        if args.list {
            for Function { path, place, is_documented, .. } in &functions {
                let kind = if *is_documented { "documented" } else { "hidden" };
                println!("{kind:<10} {path} {place}");
            }
        }

        let lines = lines_in(&workspace::folder(package).join("src"))?;
        let documented = functions.iter().filter(|function| function.is_documented).count();
        rows.push((package.name.as_str(), [lines, documented, functions.len() - documented]));
    }

    let totals = [0, 1, 2].map(|column| rows.iter().map(|(_, counts)| counts[column]).sum());
    rows.push(("total", totals));

    println!("{:<18}{:>8}{:>12}{:>8}", "crate", "lines", "documented", "hidden");
    for (name, [lines, documented, hidden]) in rows {
        println!("{name:<18}{lines:>8}{documented:>12}{hidden:>8}");
    }
    Ok(())
}

/// Returns the surface of the library of `package`, if it has one. File names are relative to `root`.
pub(crate) fn library(root: &Path, package: &Package) -> Result<Option<Surface>, String> {
    let Some(target) = package.targets.iter().find(|target| target.is_lib()) else { return Ok(None) };
    let file = target.src_path.as_std_path();
    let file = file.strip_prefix(root).unwrap_or(file);

    Surface::read(&target.name, file, &|file| shell::text(&root.join(file))).map(Some)
}

/// Counts the lines of the Rust files below `dir`.
fn lines_in(dir: &Path) -> Result<usize, String> {
    let located = |error: std::io::Error| format!("{}: {error}", dir.display());

    let mut lines = 0;
    for entry in dir.read_dir().map_err(located)? {
        let path = entry.map_err(located)?.path();
        if path.is_dir() {
            lines += lines_in(&path)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            lines += shell::text(&path)?.lines().count();
        }
    }
    Ok(lines)
}
