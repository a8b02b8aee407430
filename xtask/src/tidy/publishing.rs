//! Rules for published crates: optional dependencies stay optional, hidden items are pinned, and READMEs work on crates.io.

use std::path::Path;

use crate::release::readme::rust_blocks;
use crate::workspace::{self, LIBRARIES, Workspace};
use crate::{Outcome, shell};

/// The packages that `default-features = false` must leave out.
const OPTIONAL: &[&str] = &["flate2", "snap", "lz4_flex", "zstd", "zstd-sys", "crc-fast"];

pub(super) fn check(workspace: &Workspace, found: &mut Vec<String>) -> Outcome {
    for package in workspace.packages.iter().filter(|package| workspace::is_published(package)) {
        let name = package.name.as_str();
        // Another rule reports a missing README.
        let readme = shell::text(&workspace::folder(package).join("README.md")).unwrap_or_default();
        for link in relative_links(&readme) {
            found
                .push(format!("{name}: README link {link} breaks on crates.io; name the file in plain text"));
        }
        if rust_blocks(&readme).iter().any(|code| !code.contains("fn main(")) {
            found.push(format!(
                "{name}: a README example has no `fn main`, so a user cannot paste and run it"
            ));
        }
        for feature in package.features.keys().filter(|feature| *feature != "default") {
            if !readme.contains(&format!("`{feature}`")) {
                found.push(format!("{name}: README.md does not describe the feature `{feature}`"));
            }
        }
        if LIBRARIES.contains(&name) {
            let mut tree = shell::cargo(["tree", "--locked", "-e", "no-dev", "--prefix", "none"]);
            let tree = shell::output(tree.args(["--no-default-features", "-p", name]))?;
            for optional in optional_packages(&tree) {
                found.push(format!("{name}: depends on {optional} with default-features = false"));
            }
        }
    }
    Ok(())
}

/// Checks that a crate with hidden items is required in its exact version. Such items change in any release.
pub(super) fn check_pins(workspace: &Workspace, texts: &[(&Path, String)], found: &mut Vec<String>) {
    let published = || workspace.packages.iter().filter(|package| workspace::is_published(package));
    for package in published() {
        let src = workspace::folder(package).join("src");
        let is_hiding = |(file, text): &&(&Path, String)| {
            workspace::root().join(file).starts_with(&src) && text.contains("[doc(hidden)]")
        };
        let Some((file, _)) = texts.iter().find(is_hiding) else { continue };

        for user in published().filter(|user| user.name != package.name) {
            let mut uses =
                user.dependencies.iter().filter(|dependency| dependency.name == package.name.as_str());
            if uses.any(|dependency| !dependency.req.to_string().starts_with('=')) {
                let (user, name, file) = (&user.name, &package.name, file.display());
                found.push(format!("{user}: pin {name} with `=`, or document the hidden items in {file}"));
            }
        }
    }
}

fn optional_packages(tree: &str) -> Vec<&'static str> {
    let is_listed = |name: &&str| tree.lines().any(|line| line.split(' ').next() == Some(name));
    OPTIONAL.iter().copied().filter(is_listed).collect()
}

/// Returns the link targets outside code that crates.io cannot resolve without a `repository` URL.
fn relative_links(markdown: &str) -> Vec<&str> {
    let prose = markdown.split("\n```").step_by(2).flat_map(|text| text.split('`').step_by(2));
    prose
        .flat_map(|text| ["](", "]: ", "href=\"", "src=\""].map(|start| text.split(start).skip(1)))
        .flatten()
        .filter_map(|rest| rest.split([')', '"', ' ', '\n']).next())
        .filter(|target| !target.starts_with('#') && !target.contains("://"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{optional_packages, relative_links};

    #[test]
    fn relative_links_are_found_outside_code() {
        let page = "[`a`](../a.md) [b](https://example.org) [c](#c) `f[0](x)`\n```rust\ng[0](y)\n```\n\
                    [d]: examples/d.rs\n<img src=\"e.svg\">";
        assert_eq!(relative_links(page), ["../a.md", "examples/d.rs", "e.svg"]);
    }

    #[test]
    fn a_codec_is_found_by_its_whole_name() {
        assert_eq!(optional_packages("kseg-log v0.1.0\nsnapshot v1.0\nzstd-sys v2.0 (*)\n"), ["zstd-sys"]);
    }
}
