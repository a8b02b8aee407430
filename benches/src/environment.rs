//! Describes the machine, kernel, file system, compiler and commit of a run.

mod cgroup;

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use procfs_core::process::{Io, MountInfo, MountInfos};
use procfs_core::{
    CpuInfo, ExplicitSystemInfo, FromRead, FromReadSI, KernelStats, LoadAverage, Meminfo, ProcessCGroups,
};
use serde::{Deserialize, Serialize};

use crate::error::BenchError;
use crate::stats::Summary;

/// The share of the CPU time from which a machine counts as busy.
pub(crate) const BUSY_USAGE: f64 = 0.3;

/// The environment of a run. Unknown values are `None`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Environment {
    /// The processor's name.
    pub(crate) cpu: Option<String>,
    /// How many cores this process may use.
    pub(crate) cores: usize,
    /// The machine's memory.
    pub(crate) memory: Option<Memory>,
    /// The one-minute load average before the run.
    pub(crate) load: Option<f32>,
    /// The fraction of CPU time in use just before the run. Unlike `load`, it ignores a build that has finished.
    pub(crate) cpu_usage: Option<f64>,
    /// Whether the CPU time of the kernel's threads can be measured. A container usually hides them.
    pub(crate) sees_kernel_threads: Option<bool>,
    /// The kernel, by name and release.
    pub(crate) kernel: String,
    /// The directory of the data files.
    #[serde(serialize_with = "lossy")]
    pub(crate) dir: PathBuf,
    /// Its file system's type, mount options, free bytes, and the device's cache.
    pub(crate) mount: Mount,
    /// The duration of an fdatasync after a 4 KiB append, in microseconds.
    pub(crate) sync_us: Option<Summary>,
    /// The state in which files are written.
    pub(crate) file_state: String,
    /// The compiler.
    pub(crate) rustc: Option<String>,
    /// The commit, with a note if there were uncommitted changes.
    pub(crate) commit: Option<String>,
    /// The build profile: `release` or `debug`.
    pub(crate) profile: String,
}

/// Memory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Memory {
    /// Total memory.
    pub(crate) total: u64,
    /// Free and reclaimable memory, within the limit.
    pub(crate) available: u64,
    /// The limit of the process's control groups, if it is below the total.
    pub(crate) limit: Option<u64>,
}

/// The file system of a directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Mount {
    /// The type as the mount table names it, or the number that statfs gives.
    pub(crate) kind: String,
    /// Where it is mounted.
    pub(crate) point: Option<String>,
    /// Mount options.
    pub(crate) options: Option<String>,
    /// The options of the file system itself, such as `nobarrier`, without those that name a path, host or user.
    pub(crate) file_system_options: Option<String>,
    /// The device.
    pub(crate) source: Option<String>,
    /// Free bytes for this user.
    pub(crate) free: u64,
    /// The device's cache mode (`write back`, `write through`), and whether it has forced unit access.
    pub(crate) cache: Option<String>,
    /// Whether the file system has a journal, if it is ext4 and the system shows that.
    pub(crate) has_journal: Option<bool>,
}

impl Environment {
    /// Inspects the machine and times syncs of a temporary file in `dir`.
    ///
    /// # Errors
    /// Returns [`BenchError::Io`] if `dir` does not exist or is not writable.
    pub(crate) fn of(dir: &Path) -> Result<Environment, BenchError> {
        let dir = dir.canonicalize().map_err(BenchError::io("find", dir))?;
        Ok(Environment {
            cpu: cpu(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory: memory(),
            cpu_usage: cpu_usage(),
            load: LoadAverage::from_file("/proc/loadavg").ok().map(|load| load.one),
            sees_kernel_threads: Some(crate::usage::sees_kernel_threads()),
            kernel: kernel(),
            mount: Mount::of(&dir)?,
            sync_us: Some(sync_us(&dir)?),
            dir,
            file_state: "extending: appends make their segments grow".to_owned(),
            rustc: known(env!("KSEG_BENCH_RUSTC")),
            commit: known(env!("KSEG_BENCH_COMMIT")),
            profile: if cfg!(debug_assertions) { "debug" } else { "release" }.to_owned(),
        })
    }

    /// Returns the available memory in bytes, or `u64::MAX` if it is unknown.
    pub(crate) fn memory_available(&self) -> u64 {
        self.memory.map_or(u64::MAX, |memory| memory.available)
    }

    pub(crate) fn memory_limit(&self) -> Option<u64> {
        self.memory?.limit
    }

    /// Returns whether a sync stores nothing: the file system is in memory, or syncs return too fast to reach a device.
    pub(crate) fn sync_is_noop(&self) -> bool {
        self.mount.is_in_memory() || self.sync_us.is_some_and(|sync| sync.median < 5.0)
    }
}

impl fmt::Display for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gib = |bytes: u64| bytes as f64 / (1u64 << 30) as f64;
        let or = |text: &Option<String>| text.clone().unwrap_or_else(|| "unknown".to_owned());
        write!(f, "machine     {}, {} cores", or(&self.cpu), self.cores)?;
        if let Some(Memory { total, available, limit }) = self.memory {
            write!(f, ", {:.1} GiB memory ({:.1} available)", gib(total), gib(available))?;
            if let Some(limit) = limit {
                write!(f, ", limited to {:.1} GiB", gib(limit))?;
            }
        }
        if let Some(usage) = self.cpu_usage {
            write!(f, ", {:.0} % busy", 100.0 * usage)?;
        }
        writeln!(f, "\nkernel      {}", self.kernel)?;
        let dir = kseg_io_backends::internal::escape::escape(self.dir.as_os_str().as_encoded_bytes());
        writeln!(f, "directory   {dir} ({:.1} GiB free)", gib(self.mount.free))?;
        write!(f, "file system {}", self.mount.name())?;
        if let (Some(source), Some(point)) = (&self.mount.source, &self.mount.point) {
            write!(f, ", {source} on {point}")?;
        }
        if let Some(options) = self.mount.options() {
            write!(f, " ({options})")?;
        }
        if let Some(cache) = &self.mount.cache {
            write!(f, ", device cache: {cache}")?;
        }
        if let Some(sync) = self.sync_us {
            write!(f, "\nfdatasync   {:.0} us after a 4 KiB append (median of {})", sync.median, sync.count)?;
            if self.sync_is_noop() {
                write!(f, ": sync does nothing on this file system")?;
            }
        }
        writeln!(f, "\nfile state  {}", self.file_state)?;
        write!(f, "build       {}, {}", self.rustc.as_deref().unwrap_or("compiler unknown"), self.profile)?;
        write!(f, ", commit {}", or(&self.commit))?;
        if self.profile == "debug" {
            write!(f, "\nwarning     debug build; use --release for representative figures")?;
        }
        Ok(())
    }
}

impl Mount {
    pub(crate) fn is_same_disk(&self, other: &Mount) -> bool {
        self.name() == other.name() && self.source == other.source && self.cache == other.cache
    }

    /// Returns the options of the mount and its file system, or `None` for an earlier report, which lacks the latter.
    pub(crate) fn options(&self) -> Option<String> {
        let all = format!("{},{}", self.options.as_ref()?, self.file_system_options.as_ref()?);
        Some(all.trim_end_matches(',').to_owned())
    }

    /// Returns whether both mounts have known options that differ. Their order depends on the release that wrote the report.
    pub(crate) fn has_other_options(&self, other: &Mount) -> bool {
        let Some((own, other)) = self.options().zip(other.options()) else { return false };
        BTreeSet::from_iter(own.split(',')) != BTreeSet::from_iter(other.split(','))
    }

    /// Returns whether an option keeps syncs from flushing the device's cache.
    pub(crate) fn skips_flushes(&self) -> bool {
        let skips = |option: &str| {
            option == "barrier=0" || option.ends_with("nobarrier") || option.ends_with("volatile")
        };
        self.options().is_some_and(|options| options.split(',').any(skips))
    }

    /// Returns the type of the file system, and says so if it is ext4 without a journal.
    pub(crate) fn name(&self) -> String {
        format!("{}{}", self.kind, if self.has_journal == Some(false) { " without a journal" } else { "" })
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        matches!(self.kind.as_str(), "tmpfs" | "ramfs")
    }

    /// Describes the file system of `dir`, which must be absolute.
    pub(crate) fn of(dir: &Path) -> Result<Mount, BenchError> {
        let failed = BenchError::io("query the file system of", dir);
        let stat = match rustix::fs::statfs(dir) {
            Ok(stat) => stat,
            Err(error) => return Err(failed(error.into())),
        };
        let free = (stat.f_bavail as u64).saturating_mul(stat.f_bsize as u64);
        let device = fs::metadata(dir).map_err(BenchError::io("stat", dir))?.dev();

        let table = MountInfos::from_file("/proc/self/mountinfo").map_or(Vec::new(), |table| table.0);
        // The longest matching mount point applies. A later mount on the same point hides earlier ones.
        let above = table.into_iter().filter(|mount| dir.starts_with(mount_point(mount)));
        let Some(mount) = above.max_by_key(|mount| mount_point(mount).len()) else {
            return Ok(Mount { kind: format!("{:#x}", stat.f_type), free, ..Mount::default() });
        };

        Ok(Mount {
            point: Some(mount_point(&mount)),
            options: Some(join_options(&mount.mount_options, |_| true)),
            file_system_options: Some(join_options(&mount.super_options, is_tuning)),
            kind: mount.fs_type,
            source: Some(mount.mount_source.unwrap_or("none".to_owned())),
            free,
            cache: cache(device),
            has_journal: has_ext4_journal(device),
        })
    }
}

/// Lists the options that `keeps` accepts, in alphabetical order.
fn join_options(options: &HashMap<String, Option<String>>, keeps: fn(&str) -> bool) -> String {
    let mut list = Vec::from_iter(options.iter().map(|(key, value)| match value {
        Some(value) => format!("{key}={value}"),
        None => key.clone(),
    }));
    list.retain(|option| keeps(option));
    list.sort();
    list.join(",")
}

/// Returns whether an option can affect speed. The others differ between equal containers, and must not be published.
fn is_tuning(option: &str) -> bool {
    let key = option.split(['=', '+']).next().unwrap_or_default();
    let is_name =
        ["dir", "addr", "name", "user", "domain", "unc", "context"].iter().any(|end| key.ends_with(end));
    key != "rw" && !is_name && !option.contains(['/', '"'])
}

/// Returns the mount point without the kernel's escapes, which `procfs-core` leaves in it.
fn mount_point(mount: &MountInfo) -> String {
    mount.mount_point.to_string_lossy().replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\")
}

/// Returns the cache mode of a block device, or of the parent disk for a partition.
fn cache(device: u64) -> Option<String> {
    let number = (rustix::fs::major(device), rustix::fs::minor(device));
    let folder = format!("/sys/dev/block/{}:{}", number.0, number.1);
    let queue = [format!("{folder}/queue"), format!("{folder}/../queue")]
        .into_iter()
        .find(|q| Path::new(q).is_dir())?;
    let mode = read(&format!("{queue}/write_cache"))?;
    let fua = read(&format!("{queue}/fua")).is_some_and(|fua| fua.trim() == "1");
    Some(format!("{}, {}", mode.trim(), if fua { "FUA" } else { "no FUA" }))
}

fn has_ext4_journal(device: u64) -> Option<bool> {
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let folder = fs::read_link(link).ok()?;
    let task = read(&format!("/sys/fs/ext4/{}/journal_task", folder.file_name()?.to_str()?))?;
    Some(task.trim() != "<none>")
}

/// Returns the bytes this process has read from devices, including read-ahead (proc_pid_io(5)).
pub(crate) fn read_from_devices() -> Result<u64, BenchError> {
    match Io::from_file("/proc/self/io") {
        Ok(io) => Ok(io.read_bytes),
        Err(_) => Err(BenchError::Unsuited("/proc/self/io does not report device reads".to_owned())),
    }
}

/// Fails with [`BenchError::Unsuited`] unless at least half of the `bytes` of a cold read came from a device.
pub(crate) fn require_device_reads(from_devices: u64, bytes: u64) -> Result<(), BenchError> {
    if from_devices >= bytes / 2 {
        return Ok(());
    }

    let why = "the file system is in memory or ignores eviction; choose a directory on a local disk";
    Err(BenchError::Unsuited(format!("{from_devices} of {bytes} bytes came from a device: {why}")))
}

fn sync_us(dir: &Path) -> Result<Summary, BenchError> {
    let failed = || BenchError::io("write a file in", dir);
    let file = tempfile::Builder::new().prefix("kseg-sync-probe-").tempfile_in(dir).map_err(failed())?;
    let file = file.as_file();
    let timed = (0..20).map(|at| {
        file.write_all_at(&[1; 4096], at * 4096)?;
        let begin = Instant::now();
        file.sync_data().map(|()| begin.elapsed())
    });
    let times: Result<Vec<Duration>, _> = timed.collect();
    let us: Vec<f64> =
        times.map_err(failed())?.iter().map(Duration::as_secs_f64).map(|seconds| seconds * 1e6).collect();
    Summary::of(&us).ok_or_else(|| BenchError::Asked("no sync was timed".to_owned()))
}

/// Serializes a path that may not be UTF-8.
fn lossy<S: serde::Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&path.display())
}

/// Returns the lowest of up to three samples, because the end of a build can keep the machine busy for a moment.
fn cpu_usage() -> Option<f64> {
    let mut lowest = sample_cpu_usage()?;
    for _ in 0..2 {
        if lowest > BUSY_USAGE {
            lowest = lowest.min(sample_cpu_usage()?);
        }
    }
    Some(lowest)
}

fn sample_cpu_usage() -> Option<f64> {
    // Only a ratio of ticks is needed, so these values have no effect.
    let system =
        ExplicitSystemInfo { boot_time_secs: 0, ticks_per_second: 1, page_size: 1, is_little_endian: true };
    let sample = || {
        let cpu = KernelStats::from_file("/proc/stat", &system).ok()?.total;
        // A core that waits for I/O, such as the writeback of a build, is idle too.
        let idle = cpu.idle + cpu.iowait?;
        let busy = cpu.user + cpu.nice + cpu.system + cpu.irq? + cpu.softirq? + cpu.steal?;
        Some((idle as f64, (idle + busy) as f64))
    };

    let (idle_before, total_before) = sample()?;
    std::thread::sleep(Duration::from_millis(100));
    let (idle, total) = sample()?;
    (total > total_before).then(|| 1.0 - (idle - idle_before) / (total - total_before))
}

fn cpu() -> Option<String> {
    CpuInfo::from_file("/proc/cpuinfo").ok()?.model_name(0).map(str::to_owned)
}

fn memory() -> Option<Memory> {
    let info = Meminfo::from_file("/proc/meminfo").ok()?;
    let mut memory = Memory { total: info.mem_total, available: info.mem_available?, limit: None };

    if let Ok(groups) = ProcessCGroups::from_file("/proc/self/cgroup") {
        cgroup::restrict(&mut memory, &groups, Path::new("/sys/fs/cgroup"));
    }
    Some(memory)
}

fn kernel() -> String {
    let release = read("/proc/sys/kernel/osrelease");
    let release = release.as_deref().map_or("unknown", str::trim);
    format!("{} {release} {}", std::env::consts::OS, std::env::consts::ARCH)
}

fn read(path: &str) -> Option<String> {
    fs::read_to_string(path).ok()
}

fn known(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_reports_kernel_file_system_and_sync_time() {
        let dir = tempfile::tempdir().unwrap();
        let environment = Environment::of(dir.path()).unwrap();
        assert!(
            !environment.kernel.is_empty() && !environment.mount.kind.is_empty() && environment.cores >= 1
        );
        assert_eq!(environment.sync_us.unwrap().count, 20);
        assert!(fs::read_dir(dir.path()).unwrap().next().is_none(), "the probe file was not removed");
        let text = environment.to_string();
        for line in ["machine", "kernel", "directory", "file system", "fdatasync", "file state", "build"] {
            assert!(text.lines().any(|l| l.starts_with(line)), "{line} in {text}");
        }
    }

    #[test]
    fn the_error_names_a_missing_directory() {
        let error = Environment::of(Path::new("/nowhere/at/all")).unwrap_err();
        assert!(error.to_string().contains("/nowhere/at/all"), "{error}");
    }

    #[test]
    fn file_system_options_omit_paths_and_hosts() {
        let options = "rw,nobarrier,lowerdir+=a,data=journal,subvol=/a,addr=192.0.2.1,compress=zstd:3";
        let mount = MountInfo::from_line(&format!("36 25 8:1 / /mnt rw - xfs /dev/sda1 {options}")).unwrap();
        assert_eq!(join_options(&mount.super_options, is_tuning), "compress=zstd:3,data=journal,nobarrier");
    }

    #[test]
    fn the_order_of_mount_options_makes_no_difference() {
        let mount = |options: &str| Mount {
            options: Some(options.to_owned()),
            file_system_options: Some(String::new()),
            ..Mount::default()
        };
        assert!(!mount("rw,relatime").has_other_options(&mount("relatime,rw")));
        assert!(mount("rw,relatime").has_other_options(&mount("noatime,rw")));
    }

    #[test]
    fn a_mount_point_with_a_space_is_parsed() {
        let line = r"36 25 8:1 / /mnt/a\040b rw,noatime shared:1 - xfs /dev/sda1 rw";
        assert_eq!(mount_point(&MountInfo::from_line(line).unwrap()), "/mnt/a b");
    }
}
