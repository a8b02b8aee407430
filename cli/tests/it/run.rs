//! Runs the built program.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Output, Stdio};
use std::thread;

use kseg_io_backends::StdBackend;

use crate::scratch::scratch;
use crate::shutdown;

/// Returns a command for the built program.
pub(crate) fn command() -> Command {
    Command::new(env!("CARGO_BIN_EXE_kseg"))
}

/// Runs the program in `dir` with `input` on standard input.
pub(crate) fn kseg_in(dir: &Path, args: &[&str], input: &[u8]) -> Output {
    let mut child = command()
        .args(args)
        .current_dir(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("start kseg");
    let mut stdin = child.stdin.take().expect("stdin");
    let input = input.to_vec();
    // Ignore write errors: the program may close its input without reading it.
    let feeder = thread::spawn(move || stdin.write_all(&input).unwrap_or(()));
    let output = child.wait_with_output().expect("kseg ends");
    feeder.join().expect("feeder");
    output
}

/// Calls [`kseg_in`] and requires success. Returns standard output.
pub(crate) fn good(dir: &Path, args: &[&str], input: &[u8]) -> Vec<u8> {
    let output = kseg_in(dir, args, input);
    assert!(output.status.success(), "kseg {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Calls [`kseg_in`] and requires the exit code `code`. Returns standard error.
pub(crate) fn bad(dir: &Path, args: &[&str], code: i32) -> String {
    let output = kseg_in(dir, args, b"");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "kseg {args:?}: {stderr}");
    stderr
}

/// Spawns the program in `dir` with piped input and captures its messages.
pub(crate) fn writing(dir: &Path, args: &[&str]) -> (Child, ChildStdin) {
    let mut child = command()
        .args(args)
        .current_dir(dir)
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("start kseg");
    let stdin = child.stdin.take().expect("stdin");
    (child, stdin)
}

/// Spawns the program in `dir` with piped output.
pub(crate) fn reading(dir: &Path, args: &[&str]) -> (Child, ChildStdout) {
    let mut child = command().args(args).current_dir(dir).stdout(Stdio::piped()).spawn().expect("start kseg");
    let stdout = child.stdout.take().expect("stdout");
    (child, stdout)
}

/// Creates a temporary folder, in memory if possible.
pub(crate) fn folder() -> tempfile::TempDir {
    scratch()
}

/// Creates a temporary folder on a file system that usually supports direct I/O.
pub(crate) fn folder_on_disk() -> tempfile::TempDir {
    tempfile::tempdir().expect("temporary folder")
}

/// Returns `count` lines without newlines, including empty and binary ones.
pub(crate) fn lines(count: usize) -> Vec<Vec<u8>> {
    let line = |n: usize| match n % 7 {
        0 => Vec::new(),
        1 => vec![0xff, 0, b'\r', b'\t', (n % 251) as u8 | 0x80],
        _ => format!("line {n} {}", "abcdefgh ".repeat(n % 23)).into_bytes(),
    };
    (0..count).map(line).collect()
}

/// Concatenates the lines, each followed by a newline.
pub(crate) fn joined(lines: &[Vec<u8>]) -> Vec<u8> {
    lines.iter().flat_map(|line| line.iter().copied().chain([b'\n'])).collect()
}

/// A file's contents (`None` for a folder) and the time of its last change in seconds and nanoseconds.
type Found = (Option<Vec<u8>>, (i64, i64));

/// Returns the names, contents and modification times of a folder and everything below it.
pub(crate) fn all(folder: &Path) -> BTreeMap<PathBuf, Found> {
    let metadata = fs::metadata(folder).expect("a folder");
    let time = |metadata: fs::Metadata| (metadata.mtime(), metadata.mtime_nsec());
    let mut found = BTreeMap::from([(folder.to_path_buf(), (None, time(metadata)))]);
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(all(&path));
        } else {
            let (bytes, metadata) = (fs::read(&path).expect("a file"), path.metadata().expect("a file"));
            found.insert(path, (Some(bytes), time(metadata)));
        }
    }
    found
}

/// A runner that uses an unprivileged user who owns everything in `dir`.
pub(crate) struct Unprivileged {
    program: PathBuf,
    dir: PathBuf,
    root: bool,
}

/// The user id of `nobody` on Linux.
const NOBODY: u32 = 65534;

impl Unprivileged {
    pub(crate) fn new(dir: &Path) -> Unprivileged {
        let program = dir.join("kseg-program");

        // Another test's child could inherit a descriptor that writes the copy, and running it would fail with `ETXTBSY`.
        let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_kseg")).arg(&program).status();
        assert!(copied.expect("cp starts").success(), "a copy of the program");

        let root = program.metadata().expect("the program").uid() == 0;
        let user = Unprivileged { program, dir: dir.to_owned(), root };
        user.permit(dir, 0o755);
        user.own(dir);
        user
    }

    fn own(&self, path: &Path) {
        if self.root {
            chown(path, Some(NOBODY), Some(NOBODY)).expect("a new owner");
        }
        if path.is_dir() {
            fs::read_dir(path).expect("a folder").for_each(|e| self.own(&e.expect("an entry").path()));
        }
    }

    pub(crate) fn permit(&self, path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("permissions");
    }

    pub(crate) fn run(&self, args: &[&str]) -> Output {
        let mut command = Command::new(&self.program);
        if self.root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command.args(args).current_dir(&self.dir).stdin(Stdio::null()).output().expect("kseg ends")
    }
}

/// Returns a partition's `.log` files in offset order.
pub(crate) fn segments(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .expect("partition")
        .map(|file| file.expect("file").path())
        .filter(|file| file.extension().is_some_and(|suffix| suffix == "log"))
        .collect();
    files.sort();
    files
}

/// Removes the manifest that the tool has kept in the data directory `dir`, so that only Kafka's files describe it.
pub(crate) fn remove_manifest(dir: &Path) {
    shutdown::remove_manifest(&StdBackend::new(), dir);
}

/// Removes the record of the clean shutdown of `dir`.
#[track_caller]
pub(crate) fn forget_close(dir: &Path) {
    shutdown::forget_close(&StdBackend::new(), dir);
}

pub(crate) fn is_closed(dir: &Path) -> bool {
    shutdown::is_closed(&StdBackend::new(), dir)
}

/// Works like [`remove_manifest`], and leaves no evidence that any record was synced.
pub(crate) fn forget_syncs(dir: &Path) {
    remove_manifest(dir);
    for name in [".kafka_cleanshutdown", "recovery-point-offset-checkpoint"] {
        fs::remove_file(dir.join(name)).expect("remove");
    }
}
