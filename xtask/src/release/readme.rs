//! Runs each Rust example of the crates' READMEs twice, including `no_run` ones. An example can use only its own crate.

use std::path::Path;
use std::process::Command;

use cargo_metadata::Message;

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
        let Example { name, expected_output } = self;
        let dir = root.join(name);
        let logs = dir.join("kafka-logs");
        std::fs::create_dir(&logs).map_err(|e| format!("{}: {e}", logs.display()))?;
        shell::output(shell::command("cp").args(["-RL", KAFKA_PARTITION]).arg(logs.join("orders-0")))?;

        let run = || shell::output(Command::new(program).current_dir(&dir));
        run()?;
        let output = run()?;
        if !output.contains(expected_output) {
            return Err(format!(
                "{name}: expected {expected_output:?} from the second run, found {output:?}"
            ));
        }

        println!("{name}: ok");
        Ok(())
    }
}

/// Runs the libraries' examples against the build of the workspace's tests. Each gets only its own crate as `--extern`.
pub(crate) fn run_in_workspace(workspace: &Workspace) -> Outcome {
    // With `--examples`, Cargo selects the same features as for the tests.
    let mut cargo = shell::cargo(["build", "--workspace", "--lib", "--examples"]);
    let built = shell::output(cargo.args(["--message-format", "json-render-diagnostics"]))?;
    let dependencies = format!("dependency={}", workspace.target.join("debug/deps").display());
    let root = tempfile::tempdir().map_err(|e| format!("temporary directory: {e}"))?;
    let program = root.path().join("example");

    for package in
        published(workspace).filter(|p| LIBRARIES.contains(&p.name.as_str()) && p.name.as_str() != FORWARD)
    {
        let library = package.name.replace('-', "_");
        let files = Message::parse_stream(built.as_bytes()).find_map(|message| match message {
            Ok(Message::CompilerArtifact(artifact)) if artifact.target.name == library => {
                Some(artifact.filenames)
            }
            _ => None,
        });
        let files = files.ok_or_else(|| format!("Cargo did not build {library}"))?;

        for example in Example::extract(&package.name, workspace::folder(package), root.path())? {
            let mut rustc = shell::command("rustc");
            rustc.args(["--edition=2024", "-Dwarnings", "-L", &dependencies]);
            rustc.args(files.iter().map(|file| format!("--extern={library}={file}")));
            rustc.arg(root.path().join(&example.name).join("src/main.rs"));
            shell::output(rustc.arg("-o").arg(&program))?;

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
