//! Test directories on several file systems, and their backends. Unavailable ones are reported and skipped.

use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Backend, BackendSpec, IoError, RawFile};

use crate::sample::some_available;
use crate::skip::skip;

/// Backends over the operating system's files, of every kind and with each option that changes how they append.
pub(crate) const SPECS: [&str; 19] = [
    "std",
    "std,preallocate=1m",
    "std,zeroed=64k",
    "std,zeroed=1m,dsync=on",
    "std,writebehind=64k",
    "mmap",
    "mmap,zeroed=auto,dirty=1m",
    "std+dontcache",
    "std+direct",
    "std+direct,chunk=16k,zeroed=64k,tail=8k",
    "uring",
    "uring,inline=0",
    "uring,inline=64k",
    "uring+direct,zeroed=64k",
    "uring,depth=2,entries=2,inline=0,registered=off,preallocate=0,dsync=on",
    "uring,inline=0,dirty=1m",
    "uring+direct",
    "uring+direct,cache=64k,dirty=1m",
    "uring+direct,chunk=8k,depth=4,zeroed=256k,tail=32k,dsync=on",
];

/// Opens the backend `spec` for `dir`, or returns `None` if it is unavailable there.
pub(crate) fn backend(spec: &str, dir: &Path) -> Option<Arc<dyn Backend>> {
    match spec.parse::<BackendSpec>().unwrap().open_in(dir) {
        Ok(opened) => Some(opened.backend),
        Err(error) => {
            let facility = error.unavailable().unwrap_or_else(|| panic!("{error}")).what;
            // Requiring a cache mode applies to disks, not to tmpfs.
            let on_tmpfs = facility != "io_uring"
                && dir.starts_with("/dev/shm")
                && !dir.starts_with(std::env::temp_dir());
            skip(if on_tmpfs { "tmpfs-modes" } else { facility }, &error);
            None
        }
    }
}

/// Prints the skips of a child process that has run the current test.
pub(crate) fn forward_skips(child: &Output) {
    let stderr = String::from_utf8_lossy(&child.stderr);
    for line in stderr.split_inclusive('\n').filter(|line| line.starts_with("SKIPPED ")) {
        std::io::stderr().write_all(line.as_bytes()).unwrap();
    }
}

/// Returns the test data of a file from position `from`. It repeats after a prime number of bytes.
pub(crate) fn pattern(from: usize, len: usize) -> Vec<u8> {
    const PERIOD: usize = 251;
    let period = Vec::from_iter((from..from + PERIOD).map(|place| (place * 31 % PERIOD) as u8));
    let mut bytes = period.repeat(len.div_ceil(PERIOD));
    bytes.truncate(len);
    bytes
}

/// A new directory on the file system of the temporary directory, usually the disk's.
pub(crate) fn on_disk() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

/// A new directory on a tmpfs.
pub(crate) fn on_tmpfs() -> Option<tempfile::TempDir> {
    let made = tempfile::tempdir_in("/dev/shm");
    if let Err(error) = &made {
        skip("tmpfs", format_args!("/dev/shm: {error}"));
    }
    made.ok()
}

/// Creates a `kind` file system (`ext3`, `ext4`, `xfs`, `btrfs`) of `size` bytes on a loop device with `sector`-byte blocks.
/// It is unmounted on drop. Requires root and the matching `mkfs`.
pub(crate) fn on_loop(kind: &str, sector: u32, size: u64) -> Option<Mounted> {
    let dir = tempfile::tempdir().unwrap();
    let (image, mount) = (dir.path().join("image"), dir.path().join("mount"));
    std::fs::create_dir(&mount).unwrap();
    std::fs::File::create(&image).unwrap().set_len(size).unwrap();
    let run = |program: &str, args: &[&str], paths: &[&Path]| {
        let output = Command::new(program).args(args).args(paths).output();
        let output = output.map_err(|error| format!("{program}: {error}"))?;
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        let stdout = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if output.status.success() { Ok(stdout) } else { Err(format!("{program}: {text}")) }
    };
    let quiet = if kind.starts_with("ext") { "-qF" } else { "-q" };
    let made =
        run("losetup", &["--find", "--show", "-b", &sector.to_string()], &[&image]).and_then(|device| {
            let device = Path::new(&device);
            let mounted = run(&format!("mkfs.{kind}"), &[quiet], &[device])
                .and_then(|_| run("mount", &[], &[device, &mount]));
            // The device detaches on unmount, or now if mounting failed.
            run("losetup", &["--detach"], &[device]).and(mounted)
        });
    match made {
        Ok(_) => Some(Mounted { mount, _dir: dir }),
        Err(error) => {
            skip(kind, format_args!("cannot mount a loop device with {sector}-byte sectors: {error}"));
            None
        }
    }
}

/// Mounts an overlay, like the root of a container, that stores its files in `disk`. Requires root.
pub(crate) fn on_overlay(disk: &Mounted) -> Option<Mounted> {
    on_image(disk, |_| {})
}

/// Works like [`on_overlay`], after `build` has filled the lower layer.
pub(crate) fn on_image(disk: &Mounted, build: impl FnOnce(&Path)) -> Option<Mounted> {
    let dir = tempfile::tempdir_in(disk.path()).unwrap();
    for name in ["lower", "upper", "work", "merged"] {
        std::fs::create_dir(dir.path().join(name)).unwrap();
    }
    build(&dir.path().join("lower"));

    let args = ["-t", "overlay", "-o", "lowerdir=lower,upperdir=upper,workdir=work", "overlay", "merged"];
    let output = Command::new("mount").args(args).current_dir(dir.path()).output().unwrap();
    if !output.status.success() {
        skip("overlayfs", String::from_utf8_lossy(&output.stderr));
        return None;
    }
    Some(Mounted { mount: dir.path().join("merged"), _dir: dir })
}

pub(crate) struct Mounted {
    mount: PathBuf,
    _dir: tempfile::TempDir,
}

impl Mounted {
    pub(crate) fn path(&self) -> &Path {
        &self.mount
    }

    /// Returns the number of flush requests the device has received.
    pub(crate) fn flushes(&self) -> u64 {
        self.device_count(15)
    }

    /// Returns the number of read requests that the device has completed.
    pub(crate) fn reads(&self) -> u64 {
        self.device_count(0)
    }

    /// Returns the number of bytes that the device has received.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.device_count(6) * 512
    }

    fn device_count(&self, field: usize) -> u64 {
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
        let mount = self.mount.to_str().unwrap();
        let device =
            mounts.lines().find_map(|line| line.split_once(' ').filter(|(_, rest)| rest.starts_with(mount)));
        let device = device.unwrap().0.trim_start_matches("/dev/");
        let counts = std::fs::read_to_string(format!("/sys/block/{device}/stat")).unwrap();
        counts.split_whitespace().nth(field).unwrap().parse().unwrap()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // A lazy unmount keeps the file system alive until its open files are closed.
        let unmounted = Command::new("umount").arg("--lazy").arg(&self.mount).status();
        assert!(
            std::thread::panicking() || unmounted.is_ok_and(|status| status.success()),
            "it is unmounted"
        );
    }
}

/// Runs `test` for each backend available on the disk.
pub(crate) fn with_each(test: impl Fn(&str, Arc<dyn Backend>, &Path)) {
    with_each_of(|_| true, test);
}

/// Works like [`with_each`] for the specifications that `selects` accepts.
pub(crate) fn with_each_of(selects: impl Fn(&str) -> bool, test: impl Fn(&str, Arc<dyn Backend>, &Path)) {
    run_on(2, selects, test);
}

/// Works like [`with_each`], but leaves out no backend in a quick run.
pub(crate) fn with_all(test: impl Fn(&str, Arc<dyn Backend>, &Path)) {
    run_on(SPECS.len(), |_| true, test);
}

fn run_on(quick_count: usize, selects: impl Fn(&str) -> bool, test: impl Fn(&str, Arc<dyn Backend>, &Path)) {
    let dir = on_disk();
    let specs = SPECS.into_iter().enumerate().filter(|(_, spec)| selects(spec));
    let open = |(index, spec): (usize, &'static str)| {
        let dir = dir.path().join(index.to_string());
        std::fs::create_dir(&dir).unwrap();
        backend(spec, &dir).map(|backend| (spec, backend, dir))
    };

    for (spec, backend, dir) in some_available(quick_count, specs, open) {
        test(spec, backend, &dir);
    }
}

/// Runs a test in `dir` under strace, tracing the calls in `trace`. Returns the output, or `None` if strace
/// is unavailable.
pub(crate) fn traced(test: &str, trace: &str, dir: &Path) -> Option<String> {
    let file = dir.join("trace");
    let output = Command::new("strace")
        .args(["-f", "-y", "-e", trace, "-o"])
        .arg(&file)
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", test])
        .env("TMPDIR", dir)
        .output();
    let output = match output {
        Ok(output) => output,
        Err(error) => {
            skip("strace", error);
            return None;
        }
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    if stderr.contains("PTRACE") || stderr.contains("ptrace") {
        skip("strace", stderr);
        return None;
    }
    assert!(output.status.success(), "{stderr}");
    Some(std::fs::read_to_string(file).unwrap())
}

/// Removes a file and frees its space at once, even if another test's child process has inherited a descriptor of it.
pub(crate) fn remove_and_free(path: &Path) {
    std::fs::File::create(path).unwrap();
    std::fs::remove_file(path).unwrap();
}

/// Returns a view of a file that the test changes only through this crate.
#[allow(unsafe_code, reason = "tests the views")]
pub(crate) fn view(file: &Arc<dyn RawFile>, range: Range<u64>) -> Result<Bytes, IoError> {
    // SAFETY: each test has files of its own, and does not bypass the crate while it holds a view.
    unsafe { file.map_view(range) }
}
