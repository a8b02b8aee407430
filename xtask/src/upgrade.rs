//! Checks that the latest release's programs work after the changelog's upgrade steps, and after no other change.
//!
//! The programs are stored in an archive, because a checkout may lack the history. This command made it:
//!
//! ```text
//! git archive -o xtask/compatibility/9fff39a-programs.tar.gz 9fff39ad README.md examples \
//!     ':(glob)*/examples/**' ':(glob)*/README.md' ':!benches/README.md' ':!cli' ':!docs' ':!xtask'
//! ```

mod edits;

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::release::debug_build::DebugBuild;
use crate::release::readme::{run_twice, rust_blocks};
use crate::release::write;
use crate::workspace::{self, Workspace};
use crate::{Outcome, loom, shell};

/// The release's version, and the archive with its READMEs and examples.
const RELEASE: &str = "0.1.5";
const ARCHIVE: &str = "xtask/compatibility/9fff39a-programs.tar.gz";
const EDITS: &str = "xtask/compatibility/upgrade.toml";

/// The crates that the programs use.
const CRATES: &[&str] = &[
    "bytes",
    "futures",
    "kseg_archive",
    "kseg_bench",
    "kseg_cleaner",
    "kseg_format",
    "kseg_forward",
    "kseg_index",
    "kseg_io_backends",
    "kseg_journal",
    "kseg_log",
    "kseg_segment",
    "kseg_store",
    "rustix",
    "tokio",
];

/// Each program, its arguments, and text that its second run prints. `README.md#1` is the second program of a README.
const PROGRAMS: &[(&str, &str, &str)] = &[
    ("README.md#0", "", "Some(b\"2 coffees\")\nSome(b\"2 coffees\")"),
    ("README.md#1", "", "offset 1 is on disk"),
    ("archive/README.md#0", "", "offset: 1"),
    ("cleaner/README.md#0", "", "3 records became 1"),
    ("cleaner/README.md#1", "", "latest-0: "),
    ("format/README.md#0", "", "offset 1: "),
    ("format/README.md#1", "", ""),
    ("index/README.md#0", "", "3 entries"),
    ("index/README.md#1", "", ""),
    ("io-backends/README.md#0", "", "wrote bytes 8..16"),
    ("journal/README.md#0", "", "[-20, 20]"),
    ("log/README.md#0", "", "Some(b\"2 coffees\")\nSome(b\"2 coffees\")"),
    ("log/README.md#1", "", ""),
    ("segment/README.md#0", "", "0: started\n1: started"),
    ("store/README.md#0", "", "offset 1 is on disk"),
    ("store/README.md#1", "", ""),
    (
        "benches/examples/custom_backend.rs",
        "--tiny --backends default --scenarios durable-1",
        "results equal",
    ),
    ("benches/examples/wrappers/main.rs", "data", "2 records"),
    ("io-backends/examples/journal.rs", "data", "20 entries, the last one Some(\"entry 19\")"),
    ("journal/examples/accounts.rs", "", "[-20, 20]"),
    ("log/examples/committed.rs", "", "  5: kept, of the next transaction\npoll 1:\n  6: not decided yet"),
    ("log/examples/tail.rs", "", "99: line 99"),
    ("log/examples/wal.rs", "data", "replayed 100 entries, the last one Some(\"entry 99\")"),
    ("store/examples/event_log.rs", "", "offset 1 is on disk"),
    ("store/examples/key_value.rs", "", "{\"runs\": \"2\"}"),
    ("store/examples/ledger.rs", "", "total 800, in the backup 800"),
    ("store/examples/outbox.rs", "", "outbox: offsets "),
    ("store/examples/tokio_consumer.rs", "", "19: job "),
];

/// The programs that need librdkafka. They are only compiled, because they connect to a cluster.
const FORWARDERS: &[&str] = &["forward/README.md#0", "forward/examples/offline_producer.rs"];

/// Runs the programs that need only the build of the workspace's tests. Reports all failures.
pub(crate) fn check(workspace: &Workspace) -> Outcome {
    let root = upgraded_programs()?;
    let build = DebugBuild::for_tests(workspace)?;

    let mut failures = Vec::new();
    for (n, &(name, arguments, expected)) in PROGRAMS.iter().enumerate() {
        let dir = root.path().join(format!("run-{n}"));
        let outcome = compile(&build, root.path(), name).and_then(|program| {
            run_twice(name, Command::new(program).args(arguments.split_whitespace()), &dir, expected)
        });
        failures.extend(outcome.err().map(|error| format!("-- {name}\n{error}")));
    }

    if failures.is_empty() {
        return Ok(());
    }
    Err(format!(
        "{}\nthese programs of {RELEASE} no longer work; add the upgrade step to the changelog, and its edit to {EDITS}",
        failures.join("\n")
    ))
}

/// Checks the programs that have large dependencies of their own.
pub(crate) fn check_large_examples(workspace: &Workspace) -> Outcome {
    let root = upgraded_programs()?;
    let examples = root.path().join("examples");

    let build = DebugBuild::with_features(workspace, "kseg/forward")?;
    for name in FORWARDERS {
        compile(&build, root.path(), name)?;
    }

    for file in ["loom/Cargo.toml", "raft/Cargo.toml", "broker/Cargo.toml", "broker/tests/clients.rs"] {
        let path = examples.join(file);
        let checkout = format!("\"{}/", workspace::root().display());
        write(&path, &shell::text(&path)?.replace("\"../../", &checkout))?;
    }

    loom::example_in(workspace, &examples.join("loom"))?;
    for name in ["raft", "broker"] {
        let mut cargo = shell::cargo(["test", "--target-dir"]);
        shell::run(cargo.arg(workspace.target.join("upgrade")).current_dir(examples.join(name)))?;
    }
    Ok(())
}

/// Unpacks the release's programs, and applies the edits.
fn upgraded_programs() -> Result<TempDir, String> {
    let changelog = shell::text(&workspace::root().join("CHANGELOG.md"))?;
    let heading = format!("\n## {RELEASE}");
    let changes = changelog.split(&heading).next().unwrap_or_default();

    let root = shell::unpack(&workspace::root().join(ARCHIVE))?;
    let edits = shell::text(&workspace::root().join(EDITS))?;
    edits::apply(&edits, changes, root.path()).map_err(|error| format!("{EDITS}: {error}"))?;
    Ok(root)
}

/// Compiles the program `name` below `root`, and returns the executable.
fn compile(build: &DebugBuild, root: &Path, name: &str) -> Result<PathBuf, String> {
    let source = match name.split_once('#') {
        None => root.join(name),
        Some((readme, index)) => {
            let page = shell::text(&root.join(readme))?;
            let code = index.parse().ok().and_then(|index: usize| rust_blocks(&page).get(index).copied());
            let source = root.join("readme.rs");
            write(&source, code.ok_or_else(|| format!("{name}: no such program"))?)?;
            source
        }
    };

    // An upgrade step may leave an unused import.
    let program = root.join("program");
    let mut rustc = build.rustc(CRATES, &source, &program)?;
    shell::output(rustc.arg("-Awarnings"))?;
    Ok(program)
}
