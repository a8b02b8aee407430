//! `cargo xtask tidy`: checks project conventions that rustfmt and clippy do not cover.
//!
//! The rules apply to files tracked by Git. All violations are reported together.

mod environment;
mod headlines;
mod module_layers;
mod promises;
mod public_surface;
mod publishing;
mod test_names;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::Outcome;
use crate::shell;
use crate::workspace::{self, LIBRARIES, Package};

/// The workspace crates that each library may depend on, also in tests. An unlisted package may use any.
const LAYERS: &[(&str, &[&str])] = &[
    ("kseg-format", &[]),
    ("kseg-io-backends", &[]),
    ("kseg-index", &["kseg-format"]),
    ("kseg-segment", &["kseg-index", "kseg-format", "kseg-io-backends"]),
    ("kseg-journal", &["kseg-io-backends"]),
    ("kseg-log", &["kseg-journal", "kseg-segment", "kseg-index", "kseg-format", "kseg-io-backends"]),
    (
        "kseg-repair",
        &["kseg-log", "kseg-journal", "kseg-segment", "kseg-index", "kseg-format", "kseg-io-backends"],
    ),
    (
        "kseg-cleaner",
        &["kseg-repair", "kseg-log", "kseg-segment", "kseg-index", "kseg-format", "kseg-io-backends"],
    ),
    ("kseg-store", &["kseg-cleaner", "kseg-repair", "kseg-log", "kseg-format", "kseg-io-backends"]),
    ("kseg-forward", &["kseg-store", "kseg-format", "kseg-io-backends"]),
    ("kseg-archive", &["kseg-store", "kseg-repair", "kseg-log", "kseg-format", "kseg-io-backends"]),
];

/// The only storage crate that may contain unsafe code.
const UNSAFE: &str = "kseg-io-backends";

/// Sample paths that `.gitignore` must not match.
const SAMPLE_PATHS: &[&str] = &[
    "log/src/any.rs",
    "log/tests/golden/any.log",
    "xtask/kafka/golden/any/topic-0/00000000000000000000.log",
    "xtask/kafka/golden/any/topic-0/00000000000000000000.index",
    "xtask/kafka/golden/any/topic-0/00000000000000000000.timeindex",
    "xtask/kafka/golden/any/topic-0/00000000000000000000.txnindex",
    "xtask/kafka/golden/any/topic-0/00000000000000000000.snapshot",
    "xtask/kafka/golden/any/topic-0/00000000000000000000.log.deleted",
    "xtask/kafka/golden/any/topic-0/00000000000000000000.log.cut",
    "xtask/kafka/golden/any/topic-0/leader-epoch-checkpoint",
    "xtask/kafka/golden/any/topic-0/partition.metadata",
    "xtask/kafka/golden-broker/any.tar.gz",
];

/// Checks every rule and fails with the list of violations.
pub(crate) fn check() -> Outcome {
    let workspace = workspace::load()?;
    let files = tracked()?;
    let mut found = Vec::new();
    for package in &workspace.packages {
        manifest(package, &mut found);
        pages(package, &mut found);
    }
    let read = |file: &PathBuf| std::fs::read_to_string(workspace::root().join(file)).ok();
    let texts: Vec<_> = files.iter().filter_map(|file| Some((file.as_path(), read(file)?))).collect();
    test_names::check(&texts, &mut found);
    for (file, text) in &texts {
        machine_paths(file, text, &mut found);
        if file.extension().is_some_and(|e| e == "rs") {
            ignored_tests(file, text, &mut found);
            if let Some(package) = workspace
                .packages
                .iter()
                .find(|p| workspace::root().join(file).starts_with(workspace::folder(p).join("src")))
            {
                source(package, file, text, &mut found);
            }
        }
    }
    found.extend(module_layers::check(&|file| shell::text(&workspace::root().join(file)).ok()));
    gitignore(&files, &mut found)?;
    footprint(&mut found)?;
    publishing::check(&workspace, &mut found)?;
    publishing::check_pins(&workspace, &texts, &mut found);
    public_surface::check(&workspace, &texts, &mut found)?;
    crate::guides::check(&mut found)?;
    headlines::check(&mut found)?;
    if found.is_empty() {
        println!("tidy: {} files, no violations", files.len());
        return Ok(());
    }
    Err(format!("tidy found violations:\n  {}", found.join("\n  ")))
}

fn tracked() -> Result<Vec<PathBuf>, String> {
    let names = shell::output(shell::command("git").args(["ls-files", "-z"]))?;
    Ok(names.split('\0').filter(|n| !n.is_empty()).map(PathBuf::from).collect())
}

fn manifest(package: &Package, found: &mut Vec<String>) {
    let name = package.name.as_str();
    if workspace::is_published(package) && !package.metadata["docs"]["rs"].is_object() {
        found.push(format!("{name}: no [package.metadata.docs.rs]"));
    }
    let layer = LAYERS.iter().find(|(crate_name, _)| *crate_name == name);
    // A crate depends on itself only to enable a feature for its tests.
    for dependency in package.dependencies.iter().filter(|d| d.path.is_some() && d.name != name) {
        let asked = &dependency.name;
        // This includes dev-dependencies, which Cargo drops from the package if they have no version.
        if workspace::is_published(package) && dependency.req.comparators.is_empty() {
            found.push(format!("{name}: dependency {asked} has no version"));
        }
        if layer.is_some_and(|(_, may)| !may.contains(&asked.as_str())) {
            found.push(format!("{name} must not use {asked}"));
        }
    }
}

fn pages(package: &Package, found: &mut Vec<String>) {
    if !workspace::folder(package).join("README.md").is_file() {
        found.push(format!("{}: no README.md", package.name));
    }
    let src = workspace::folder(package).join("src");
    for root in ["lib.rs", "main.rs"].map(|f| src.join(f)) {
        let Ok(text) = std::fs::read_to_string(&root) else { continue };
        // The benchmarks of mapped reads call the backends' unsafe API.
        let level = if root.ends_with("benches/src/lib.rs") { "deny" } else { "forbid" };
        if package.name != UNSAFE && !text.contains(&format!("#![{level}(unsafe_code)]")) {
            found.push(format!("{}: no #![{level}(unsafe_code)]", root.display()));
        }
    }
}

/// Reports machine-specific paths. The patterns are built at run time so that this file does not match.
fn machine_paths(file: &Path, text: &str, found: &mut Vec<String>) {
    let folders = ["work", "root", "home", "Users"].map(|f| format!("/{f}/"));
    for (n, line) in text.lines().enumerate() {
        let starts =
            |at: usize| !line[..at].ends_with(|c: char| c.is_alphanumeric() || "._-~/}>*".contains(c));
        if folders.iter().any(|f| line.match_indices(f.as_str()).any(|(at, _)| starts(at))) {
            found.push(format!("{}:{}: machine-specific path", file.display(), n + 1));
        }
    }
}

fn ignored_tests(file: &Path, text: &str, found: &mut Vec<String>) {
    let attribute = format!("#[{}", "ignore");
    let example = format!("```{}", "ignore");
    for (n, line) in text.lines().enumerate() {
        if line.trim_start().starts_with(&attribute) || line.contains(&example) {
            found.push(format!("{}:{}: ignored tests are not allowed", file.display(), n + 1));
        }
    }
}

/// The attribute that keeps a wrapper from falling back to a default method instead of forwarding it.
const COMPLETE_IMPL: &str = "#[deny(clippy::missing_trait_methods)]";

/// Checks that a library's `lib.rs` defines no items, that its namespaces are complete, and that locks and threads come
/// from its `sync.rs`.
fn source(package: &Package, file: &Path, text: &str, found: &mut Vec<String>) {
    if !LIBRARIES.contains(&package.name.as_str()) {
        return;
    }
    let name = file.file_name().and_then(|n| n.to_str()).unwrap_or_default();
    if name == "lib.rs" {
        let items = [
            "fn ", "struct ", "enum ", "trait ", "const ", "static ", "type ", "union ", "unsafe ", "async ",
            "extern ",
        ];
        for (n, line) in text.lines().enumerate() {
            let item = line.strip_prefix("pub ").unwrap_or(line);
            if items.iter().any(|i| item.starts_with(i))
                || item.starts_with("impl")
                || item.starts_with("macro_rules!")
            {
                found.push(format!(
                    "{}:{}: lib.rs may contain only modules and re-exports",
                    file.display(),
                    n + 1
                ));
            }
        }
    }
    for ((n, line), above) in text.lines().enumerate().skip(1).zip(text.lines()) {
        if line.starts_with("impl") && line.contains(" Namespace for ") && above != COMPLETE_IMPL {
            found.push(format!("{}:{}: put {COMPLETE_IMPL} above this impl", file.display(), n + 1));
        }
    }
    environment::check(&package.name, file, text, found);
}

/// The maximum size of a crate's dependency tree, including the crate: with default features, and with none.
const FOOTPRINTS: &[(&str, usize, usize)] = &[("kseg-format", 16, 5)];

fn footprint(found: &mut Vec<String>) -> Outcome {
    for &(package, most, most_bare) in FOOTPRINTS {
        for (most, features) in [(most, &[][..]), (most_bare, &["--no-default-features"][..])] {
            let mut tree = shell::command("cargo");
            tree.args(["tree", "--locked", "-e", "normal", "--prefix", "none", "-p", package]).args(features);
            let count = packages(&shell::output(&mut tree)?);
            if count > most {
                let features = features.join(" ");
                found.push(format!("{package} {features}: {count} packages, expected at most {most}"));
            }
        }
    }
    Ok(())
}

/// Counts the distinct packages in the output of `cargo tree --prefix none`.
fn packages(tree: &str) -> usize {
    let name = |line: &str| line.trim_end_matches(" (*)").to_owned();
    tree.lines().filter(|line| !line.is_empty()).map(name).collect::<BTreeSet<_>>().len()
}

/// Checks that `.gitignore` matches neither a tracked file nor a sample path.
fn gitignore(files: &[PathBuf], found: &mut Vec<String>) -> Outcome {
    let mut names: Vec<u8> = Vec::new();
    for name in files.iter().map(PathBuf::as_path).chain(SAMPLE_PATHS.iter().map(Path::new)) {
        names.extend_from_slice(name.as_os_str().as_encoded_bytes());
        names.push(0);
    }
    let list = tempfile::NamedTempFile::new().map_err(|e| format!("temporary file: {e}"))?;
    std::fs::write(list.path(), names).map_err(|e| format!("{}: {e}", list.path().display()))?;
    let input = list.reopen().map_err(|e| format!("{}: {e}", list.path().display()))?;
    let mut git = shell::command("git");
    git.args(["check-ignore", "--no-index", "--stdin", "-z"]).stdin(Stdio::from(input));
    let done = git.output().map_err(|e| format!("git: {e}"))?;
    // 0: something is ignored; 1: nothing is.
    if !matches!(done.status.code(), Some(0 | 1)) {
        return Err(format!("git check-ignore: {}\n{}", done.status, String::from_utf8_lossy(&done.stderr)));
    }
    for name in String::from_utf8_lossy(&done.stdout).split('\0').filter(|n| !n.is_empty()) {
        found.push(format!("{name}: must not be matched by .gitignore"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{ignored_tests, machine_paths, packages};

    #[test]
    fn a_machine_specific_path_is_found() {
        let mut found = Vec::new();
        machine_paths(Path::new("a.md"), &format!("see {}/notes", ["/", "root"].concat()), &mut found);
        assert_eq!(found.len(), 1);
        let inside = ["https://example.org/", "work/shop and target/", "home/x"].concat();
        machine_paths(Path::new("a.md"), &inside, &mut found);
        assert_eq!(found.len(), 1);
    }

    #[test]
    fn an_ignored_test_is_found() {
        let mut found = Vec::new();
        ignored_tests(Path::new("a.rs"), &["    #[", "ignore = \"slow\"]"].concat(), &mut found);
        assert_eq!(found.len(), 1);
    }

    #[test]
    fn a_package_counts_once() {
        assert_eq!(packages("a v1.0\nb v1.0\nc v1.0\nb v1.0 (*)\nb v2.0\n"), 4);
    }
}
