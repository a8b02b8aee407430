//! Runs each Rust example of the crates' READMEs twice, including `no_run` ones. An example can use only its own crate.

use std::path::Path;
use std::process::Command;

use super::debug_build::DebugBuild;
use super::staging::Staging;
use super::{published, write};
use crate::workspace::{self, LIBRARIES, Workspace};
use crate::{Outcome, shell};

/// The crate that needs a feature. Its example is only built, because it connects to a cluster.
const FORWARD: &str = "kseg-forward";

/// A partition that Kafka wrote. Each example finds a copy in `kafka-logs/orders-0`.
const KAFKA_PARTITION: &str = "cli/tests/golden/idempotence";

/// Text that the second run of a crate's first example prints. For a writer, it shows that the first run's data is still there.
const SECOND_RUN: &[(&str, &str)] = &[
    ("kseg-format", "offset 1: "),
    ("kseg-io-backends", "wrote bytes 8..16"),
    ("kseg-index", "3 entries"),
    ("kseg-journal", "[-20, 20]"),
    ("kseg-segment", "0: started\n1: started"),
    ("kseg-log", "Some(b\"2 coffees\")\nSome(b\"2 coffees\")"),
    ("kseg-repair", "the repair has 0 steps"),
    ("kseg-cleaner", "3 records became 1"),
    ("kseg-store", "offset 1 is on disk"),
    ("kseg-archive", "offset: 1"),
];

struct Example {
    /// The name of the program and of its directory.
    name: String,
    expected_output: &'static str,
}

impl Example {
    /// Writes each example of the README in `folder` to `<root>/<name>/src/main.rs`.
    fn extract(package: &str, folder: &Path, root: &Path) -> Result<Vec<Example>, String> {
        let readme = shell::text(&folder.join("README.md"))?;
        let mut examples = Vec::new();
        for (n, code) in rust_blocks(&readme).into_iter().enumerate() {
            let name = format!("{package}-example-{n}");
            write(&root.join(&name).join("src/main.rs"), code)?;

            let expected = SECOND_RUN.iter().find(|(name, _)| n == 0 && *name == package);
            examples.push(Example { name, expected_output: expected.map_or("", |(_, text)| text) });
        }

        if examples.is_empty() && LIBRARIES.contains(&package) {
            return Err(format!("{package}: README.md has no Rust example"));
        }
        Ok(examples)
    }

    fn run_twice(&self, program: &Path, root: &Path) -> Outcome {
        run_twice(&self.name, &mut Command::new(program), &root.join(&self.name), self.expected_output)
    }
}

/// Runs `program` twice in `dir`, and checks that the second run prints `expected`.
pub(crate) fn run_twice(name: &str, program: &mut Command, dir: &Path, expected: &str) -> Outcome {
    let logs = dir.join("kafka-logs");
    std::fs::create_dir_all(&logs).map_err(|e| format!("{}: {e}", logs.display()))?;
    shell::output(shell::command("cp").args(["-RL", KAFKA_PARTITION]).arg(logs.join("orders-0")))?;

    shell::output(program.current_dir(dir))?;
    let output = shell::output(program)?;
    if !output.contains(expected) {
        return Err(format!("{name}: expected {expected:?} from the second run, found {output:?}"));
    }

    println!("{name}: ok");
    Ok(())
}

/// Runs the libraries' examples against the build of the workspace's tests. Each gets only its own crate as `--extern`.
pub(crate) fn run_in_workspace(workspace: &Workspace) -> Outcome {
    let build = DebugBuild::for_tests(workspace)?;
    let root = tempfile::tempdir().map_err(|e| format!("temporary directory: {e}"))?;
    let program = root.path().join("example");

    for package in
        published(workspace).filter(|p| LIBRARIES.contains(&p.name.as_str()) && p.name.as_str() != FORWARD)
    {
        let library = package.name.replace('-', "_");
        for example in Example::extract(&package.name, workspace::folder(package), root.path())? {
            let source = root.path().join(&example.name).join("src/main.rs");
            shell::output(build.rustc(&[&library], &source, &program)?.arg("-Dwarnings"))?;

            example.run_twice(&program, root.path())?;
        }
    }
    Ok(())
}

/// Runs each example of the packaged READMEs in a new project that depends only on its crate.
/// The projects share a workspace, so that each library is built once.
pub(super) fn run_examples(staging: &Staging, workspace: &Workspace) -> Outcome {
    let root = staging.path("examples");
    let mut examples = Vec::new();
    for package in published(workspace).map(|package| package.name.as_str()) {
        let features = if package == FORWARD { "\"client\"" } else { "" };
        let dependency = format!("{package} = {{ version = \"*\", features = [{features}] }}");

        for example in Example::extract(package, &staging.package(package), &root)? {
            let name = &example.name;
            let manifest =
                format!("[package]\nname = \"{name}\"\nedition = \"2024\"\n[dependencies]\n{dependency}\n");
            write(&root.join(name).join("Cargo.toml"), &manifest)?;
            examples.push(example);
        }
    }

    let projects: Vec<_> = examples.iter().map(|example| &example.name).collect();
    write(&root.join("Cargo.toml"), &format!("[workspace]\nresolver = \"3\"\nmembers = {projects:?}\n"))?;
    shell::run(staging.cargo(&root).args(["build", "--keep-going"]))?;

    for example in examples.iter().filter(|example| !example.name.starts_with(FORWARD)) {
        example.run_twice(&staging.path("target/debug").join(&example.name), &root)?;
    }
    Ok(())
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
