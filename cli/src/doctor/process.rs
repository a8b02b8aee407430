//! The process that has a data directory open, as shown by Linux's `/proc`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;

use procfs_core::process::{LimitValue, Limits, Status};
use procfs_core::{FromRead, LockType, Locks};
use rustix::fs::{major, minor};
use rustix::process::{Flock, FlockType, fcntl_getlk};

use super::report::{Kind, Report, Severity};
use crate::error::{Error, Result};

/// A running broker. A field is `None` if it cannot be read.
pub(super) struct Process {
    pub(super) pid: u32,
    /// The user id and group ids.
    pub(super) user: Option<(u32, Vec<u32>)>,
    pub(super) descriptor_limit: Option<u64>,
    pub(super) descriptors: Option<u64>,
    pub(super) mappings: Option<u64>,
}

impl Process {
    /// Returns the process `pid`, or else the holder of the directory's lock. Does not take the lock.
    ///
    /// Reports the holder. In a broker's directory, a holder that is not a broker is a finding and is not returned.
    pub(super) fn find(
        dir: &Path,
        pid: Option<u32>,
        is_broker: bool,
        report: &mut Report,
    ) -> Result<Option<Process>> {
        if let Some(pid) = pid.filter(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            return Err(Error::Usage(format!("--pid {pid}: no such process in /proc")));
        }
        let (lock, mut holder) = (dir.join(".lock"), lock_holder(dir));
        if let Some(id) = holder.filter(|_| is_broker) {
            let name = fs::read_to_string(format!("/proc/{id}/comm")).unwrap_or_default();
            let name = name.trim_end();
            // `kafka.Kafka` is the native image. A process without a name is hidden or has just exited.
            if holder == pid || matches!(name, "java" | "kafka.Kafka" | "") {
                let text = format!(
                    "process {id} holds {} and is taken to be the broker; no other broker can start until it exits",
                    lock.display()
                );
                report.note("lock-holder", text);
            } else {
                report
                    .add(
                        Severity::Warning,
                        Kind::DirectoryLocked,
                        &lock,
                        "a broker does not start while another process holds this lock",
                    )
                    .evidence(format!("process {id} ({name}) holds it and does not look like a broker"))
                    .command(
                        "identify the process, and let it finish or stop it; do not remove the file",
                        format!("ps -fp {id}"),
                    );
                holder = None;
            }
        } else if holder.is_none() && is_locked(dir) {
            let text = format!(
                "a process of another user, container or machine holds {}; no other broker can start until it exits",
                lock.display()
            );
            report.note("lock-holder", text);
        }
        Ok(pid.or(holder).map(Process::read))
    }

    fn read(pid: u32) -> Process {
        let path = |name| format!("/proc/{pid}/{name}");
        let status = Status::from_file(path("status")).ok();
        let limits = Limits::from_file(path("limits")).ok();
        Process {
            pid,
            user: status.map(|status| (status.fuid, [status.groups, vec![status.fgid]].concat())),
            descriptor_limit: limits.and_then(|limits| match limits.max_open_files.soft_limit {
                LimitValue::Value(limit) => Some(limit),
                LimitValue::Unlimited => None,
            }),
            descriptors: fs::read_dir(path("fd")).ok().map(|entries| entries.count() as u64),
            mappings: File::open(path("maps"))
                .ok()
                .map(|file| BufReader::new(file).split(b'\n').map_while(Result::ok).count() as u64),
        }
    }
}

/// Returns whether a data directory is locked, even by a process that `/proc` does not show.
pub(super) fn is_locked(dir: &Path) -> bool {
    let path = dir.join(".lock");
    let is_refused =
        |file: File| matches!(fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)), Ok(Some(_)));
    path.is_file() && File::open(&path).map_or_else(|_| lock_holder(dir).is_some(), is_refused)
}

/// Returns the process that has locked a data directory.
pub(crate) fn lock_holder(dir: &Path) -> Option<u32> {
    let path = dir.join(".lock").canonicalize().ok()?;
    let file = rustix::fs::stat(&path).ok()?;
    let device = (major(file.st_dev), minor(file.st_dev));
    let has_open = |pid: &u32| {
        let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        descriptors.any(|entry| entry.path().read_link().is_ok_and(|target| target == path))
    };

    // Small reads can skip an entry if another lock is released between them.
    let lines = BufReader::new(File::open("/proc/locks").ok()?).lines().map_while(Result::ok);
    // An arrow marks a waiter, which `Locks` does not tell from a holder.
    let held = lines.filter(|line| !line.contains("->"));
    let locks = held.filter_map(|line| Locks::from_read(line.as_bytes()).ok()?.0.pop());

    // A `flock` lock does not conflict with the record locks of Kafka and kseg.
    locks.filter(|lock| lock.inode == file.st_ino && lock.lock_type != LockType::FLock).find_map(|lock| {
        match lock.pid.map(u32::try_from) {
            // Btrfs and overlayfs list another device than `stat` returns.
            Some(Ok(pid @ 1..)) => ((lock.devmaj, lock.devmin) == device || has_open(&pid)).then_some(pid),
            // An open file description lock, which kseg takes, has no process id.
            _ => {
                let entries = fs::read_dir("/proc").ok()?.flatten();
                entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(has_open)
            }
        }
    })
}
