//! Runs the Rust examples of the packaged READMEs.

use std::process::Command;

use super::staging::Staging;
use super::{published, write};
use crate::workspace::{LIBRARIES, Workspace};
use crate::{Outcome, shell};

/// The crate that needs a feature. Its example is only built, because it connects to a cluster.
const FORWARD: &str = "kseg-forward";

/// Runs each example, including `no_run` ones, in a new project that depends only on the crates it names.
/// The projects share a workspace, so that each library is built once.
pub(super) fn run_examples(staging: &Staging, workspace: &Workspace) -> Outcome {
    let root = staging.path("examples");
    let mut projects = Vec::new();
    for package in published(workspace) {
        let readme = shell::text(&staging.package(&package.name).join("README.md"))?;
        let examples = rust_blocks(&readme);
        if examples.is_empty() && LIBRARIES.contains(&package.name.as_str()) {
            return Err(format!("{}: README.md has no Rust example", package.name));
        }
        for (n, code) in examples.into_iter().enumerate() {
            let name = format!("{}-example-{n}", package.name);
            let mut manifest = format!("[package]\nname = \"{name}\"\nedition = \"2024\"\n[dependencies]\n");
            let dependencies =
                package.dependencies.iter().filter(|d| !crate::workspace::is_dev(d)).map(|d| &d.name);
            for dependency in dependencies.chain([&*package.name]) {
                if code.contains(&format!("{}::", dependency.replace('-', "_"))) {
                    let features = if dependency == FORWARD { "\"client\"" } else { "" };
                    manifest += &format!("{dependency} = {{ version = \"*\", features = [{features}] }}\n");
                }
            }
            write(&root.join(&name).join("Cargo.toml"), &manifest)?;
            write(&root.join(&name).join("src/main.rs"), code)?;
            projects.push(name);
        }
    }
    write(&root.join("Cargo.toml"), &format!("[workspace]\nresolver = \"3\"\nmembers = {projects:?}\n"))?;
    shell::run(staging.cargo(&root).args(["build", "--keep-going"]))?;
    projects.iter().filter(|name| !name.starts_with(FORWARD)).try_for_each(|name| {
        shell::run(Command::new(staging.path("target/debug").join(name)).current_dir(root.join(name)))
    })
}

pub(crate) fn rust_blocks(markdown: &str) -> Vec<&str> {
    let blocks = markdown.split("\n```").skip(1).step_by(2);
    blocks.filter_map(|block| Some(block.strip_prefix("rust")?.split_once('\n')?.1)).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_rust_blocks_are_examples() {
        let page = "# a\n```rust\none\n```\n```sh\nls\n```\ntext\n```rust,no_run\ntwo\nlines\n```\n";
        assert_eq!(super::rust_blocks(page), ["one", "two\nlines"]);
    }
}
