//! The tests of the log, the cleaner and the store on other backends and file systems.

use std::path::PathBuf;

use tempfile::TempDir;

use crate::test_program::TestProgram;
use crate::{Outcome, shell};

/// The backends of which every night tests one.
const PER_NIGHT: [&str; 4] = ["uring", "std+direct", "mmap", "uring+direct"];
/// The backends of the weekly run. The first one is the store's default.
const ALL: [&str; 8] = [
    kseg_store::StoreBuilder::DEFAULT_BACKEND,
    "std",
    "std+direct",
    "std+dontcache",
    "uring",
    "uring+direct",
    "uring+dontcache",
    "mmap",
];
/// The values of `KSEG_SWEEP_BACKEND` in the nightly run.
const IMITATED: [&str; 4] = ["uring+direct", "std+direct", "uring", "uring,inline=0"];

/// Filters for the store's tests that `KSEG_TEST_BACKEND` affects.
const STORE_TESTS: &[&str] = &[
    "backup::access::",
    "backup::backup_holds_records",
    "backup::busy::backup_finishes_next_to_a_busy_writer",
    "backup::concurrent::backup_is_consistent",
    "backup::descriptors::",
    "backup::refused::target_that_overlaps",
    "backup::transactions::backups_of_a_running_processor",
    "containers::",
    "deletion::retention_reduces_a_burst",
    "deletion::space_is_free",
    "disk_full::",
    "journal::tails::a_reader_of_the_files",
    "kill::",
    "lifecycle::compaction_releases",
    "lifecycle::corrupt_positions",
    "lifecycle::foreign_directories",
    "lifecycle::old_damage",
    "lifecycle::replaced::",
    "lifecycle::the_last_handle",
    "many_topics::descriptors::",
    "mapped::",
    "positions::truncation_is_reported",
    "read_async::a_cached_record",
    "read_only::lists_reads_and_follows",
    "restores::a_copy_replaces",
    "restores::an_older_log_start",
    "signals::",
    "transactions::crashes::a_processor_copies_each_record_once_across_kills",
    "transactions::isolation::a_transaction_without_descriptors",
];

/// The slowest of these. Only the nights run them on other backends.
const SLOW_STORE_TESTS: [&str; 8] = [
    "backup::descriptors::",
    "disk_full::a_crashed_store_opens",
    "disk_full::many_partitions_expire",
    "disk_full::only_appends_and_creation_fail",
    "disk_full::positions_are_saved",
    "journal::tails::a_reader_of_the_files",
    "lifecycle::replaced::",
    "many_topics::descriptors::",
];

/// The package, test program and filters of each suite that uses real files.
const SUITES: [(&str, &str, &[&str]); 6] = [
    ("log", "it", &[]),
    ("log", "scale", &[]),
    ("repair", "it", &[]),
    ("cleaner", "memory", &[]),
    ("cleaner", "missing_codec", &[]),
    ("store", "it", STORE_TESTS),
];

/// Each file system, with a script that mounts it at `mount`.
const FILE_SYSTEMS: [(&str, &str); 3] = [
    ("ext4", "truncate -s 16G image && mkfs.ext4 -q image && mount -o loop image mount"),
    ("xfs", "truncate -s 16G image && mkfs.xfs -q image && mount -o loop image mount"),
    // The temporary directory may itself be an overlay, which cannot be an upper layer.
    (
        "overlayfs",
        "truncate -s 16G image && mkfs.ext4 -q image && mkdir layers && mount -o loop image layers && \
         trap 'umount --lazy layers' EXIT && mkdir layers/lower layers/upper layers/work && \
         mount -t overlay -o lowerdir=layers/lower,upperdir=layers/upper,workdir=layers/work overlay mount",
    ),
];

/// Runs the store's faster tests on `KSEG_TEST_BACKEND`, or else on the backend that differs most from the default.
pub(crate) fn test_quickly() -> Outcome {
    let backend = std::env::var("KSEG_TEST_BACKEND").unwrap_or_else(|_| "uring+direct".to_owned());

    let mut tests = TestProgram::build("test", "store", "it")?.command(STORE_TESTS)?;
    tests.args(SLOW_STORE_TESTS.iter().flat_map(|slow| ["--skip", slow]));
    shell::run(tests.env("KSEG_TEST_BACKEND", backend))
}

/// Runs the store's tests on the backend that `seed` selects.
pub(crate) fn test_one(seed: u64) -> Outcome {
    let backend = PER_NIGHT[seed as usize % PER_NIGHT.len()];

    let mut tests = TestProgram::build("nightly", "store", "it")?.command(STORE_TESTS)?;
    shell::run(tests.env("KSEG_SWEEP", seed.to_string()).env("KSEG_TEST_BACKEND", backend))
}

/// Runs every suite on every backend and file system. Continues after a failure.
pub(crate) fn test_all(seed: u64) -> Outcome {
    let mut suites = Vec::new();
    for (package, target, filters) in SUITES {
        suites.push((package, TestProgram::build("nightly", package, target)?.command(filters)?));
    }

    let mut failed = Vec::new();
    for (file_system, script) in FILE_SYSTEMS {
        let mounted = Mounted::new(script)?;
        for backend in ALL {
            if let Some(reason) = mounted.lacks_uncached_io(backend) {
                println!("SKIPPED {backend} on {file_system}: {reason}");
                continue;
            }

            for (package, tests) in &mut suites {
                tests.env("KSEG_SWEEP", seed.to_string());
                tests.env("KSEG_TEST_BACKEND", backend).env("TMPDIR", mounted.path());
                if let Err(error) = shell::run(tests) {
                    failed.push(format!("{package} with {backend} on {file_system}: {error}"));
                }
            }
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

/// Runs every point of the sweeps on a simulated disk that imitates each backend with queued writes.
pub(crate) fn sweep_all() -> Outcome {
    let mut failed = Vec::new();
    for package in ["log", "repair", "cleaner", "store"] {
        let program = TestProgram::build("nightly", package, "it")?;
        for backend in IMITATED {
            let mut tests = program.command(&[])?;
            // A simulation chooses its own backends, so one run of its seeds is enough.
            if backend != IMITATED[0] {
                tests.args(["--skip", "simulation::"]);
            }
            tests.env("KSEG_SWEEP", "all").env("KSEG_SWEEP_BACKEND", backend);
            failed.extend(shell::run(&mut tests).err());
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

/// A temporary file system, which is unmounted on drop.
struct Mounted(TempDir);

impl Mounted {
    fn new(script: &str) -> Result<Mounted, String> {
        let dir = tempfile::tempdir().map_err(|e| format!("temporary directory: {e}"))?;
        let script = format!("mkdir mount && {script} && chmod 1777 mount");
        shell::output(shell::command("sh").args(["-c", &script]).current_dir(&dir))?;
        Ok(Mounted(dir))
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("mount")
    }

    /// Returns the reason if `backend` needs `RWF_DONTCACHE`, which only some kernels and file systems have, and it is missing.
    fn lacks_uncached_io(&self, backend: &str) -> Option<String> {
        let spec: kseg_io_backends::BackendSpec = backend.parse().ok()?;
        let error = spec.open_in(&self.path()).err()?;
        (error.unavailable()?.what == "dontcache").then(|| error.to_string())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = shell::output(shell::command("umount").arg("--lazy").arg(self.path())) {
            println!("{error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace;

    #[test]
    fn each_store_module_that_uses_real_files_has_a_filter() {
        let mut grep = shell::command("grep");
        grep.args(["-rlE", "--exclude=real_store.rs", "real_(files|store)::"]);
        let files = shell::output(grep.current_dir(workspace::root().join("store/tests/it"))).unwrap();

        for file in files.lines() {
            let module = file.replace('/', "::").replace(".rs", "::");
            assert!(
                STORE_TESTS.iter().any(|filter| filter.starts_with(&module)),
                "add {module} to STORE_TESTS"
            );
        }
    }

    #[test]
    fn the_nightly_run_imitates_each_backend_that_the_sweeps_sample() {
        let source = shell::text(&workspace::root().join("io-backends/tests/support/sweep.rs")).unwrap();
        assert!(source.contains(&format!("{IMITATED:?}")));
    }
}
