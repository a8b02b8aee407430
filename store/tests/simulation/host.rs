//! The simulated machine: its disk, the time that each call takes, and the faults that strike the writing process.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use fastrand::Rng;
use kseg_io_backends::custom::AppendPlan;
use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, Call, Fault, Faulty, IoError, Kind, Loss, PowerLoss};
use kseg_store::{Error, ErrorKind};

use crate::coverage::RarePath;
use crate::damage::{Harm, Target};
use crate::excuses::Excuse;
use crate::expected::Circumstances;
use crate::image::as_image;
use crate::plan::{Choose, Plan, Trouble};
use crate::run::{Rule, Run};

/// The size of an entry of a time index, which is the larger kind.
const TIME_ENTRY_LEN: u64 = 12;
const PAGE_LEN: u64 = 4096;

pub(crate) struct Host {
    pub(crate) disk: Arc<PowerLoss>,
    pub(crate) writer: Writer,
    pub(crate) circumstances: Circumstances,
    /// The number of renames with which compaction has replaced segments.
    pub(crate) swaps: u64,
    /// Whether the page cache may have pages that a failed sync did not save.
    pub(crate) has_unsaved_pages: bool,
    /// Whether faults and stalls are suspended.
    pub(crate) is_calm: bool,
    /// The number of writers that have ended without a clean shutdown.
    pub(crate) crashes: u32,
    /// Whether the store had its whole reserve when the disk became small. A simulated reboot drops its blocks.
    has_reserve: bool,
    /// Whether copies and backups can take the space that the store releases.
    pub(crate) is_shared: bool,
    /// The readers that wait for records, which damage can destroy.
    pub(crate) waiting_readers: Vec<Waker>,
    armed: Vec<Armed>,
    full: Option<Fullness>,
}

/// The state of the process that has the store open, or repairs it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Writer {
    pub(crate) is_dead: bool,
    pub(crate) is_recovering: bool,
    pub(crate) is_closing: bool,
    pub(crate) has_failed_close: bool,
    pub(crate) must_reopen: bool,
    pub(crate) loses_power: bool,
    pub(crate) has_failed_sync: bool,
    pub(crate) has_met_full_disk: bool,
    /// Whether a full copy-on-write disk has refused a write to the journal.
    pub(crate) has_failed_overwrite: bool,
    pub(crate) has_lacked_descriptors: bool,
    /// The number of further calls that find no free descriptor.
    descriptor_failures: u64,
}

/// A fault that waits for its backend call.
#[derive(Debug)]
struct Armed {
    trouble: Trouble,
    /// The calls that count. Counting rare ones aims the fault at rare moments.
    counted: Counted,
    remaining: u64,
    rng: Rng,
}

#[derive(Clone, Copy, Debug)]
enum Counted {
    Calls,
    Syncs,
    FileSyncs,
    NameChanges,
}

#[derive(Clone, Copy)]
enum Fullness {
    /// Preallocated space stays writable, and another process takes all space that is released.
    InPlace,
    /// Every write needs new space, of which this many bytes remain.
    CopyOnWrite(u64),
    /// The disk has this size. All space that the store releases, also from its reserve, is free again.
    Small(u64),
}

impl Writer {
    pub(crate) fn has_fault(self) -> bool {
        self.has_failed_sync || self.has_met_full_disk || self.has_lacked_descriptors
    }
}

impl Counted {
    fn includes(self, call: Call) -> bool {
        match self {
            Counted::Calls => true,
            Counted::Syncs => matches!(call, Call::Flush | Call::SyncFile | Call::SyncDir | Call::Replace),
            Counted::FileSyncs => matches!(call, Call::Flush | Call::SyncFile | Call::Replace),
            Counted::NameChanges => {
                matches!(call, Call::Rename | Call::Remove | Call::RemoveDir | Call::CreateDir)
            }
        }
    }
}

fn needs_descriptor(call: Call) -> bool {
    use Call::{List, Lock, Open, ReadFile, RemoveDir, Replace, SyncDir, SyncFile, WriteFile};
    matches!(call, Open | List | RemoveDir | SyncDir | SyncFile | ReadFile | WriteFile | Replace | Lock)
}

impl Host {
    pub(crate) fn new(plan: &Plan) -> Host {
        let disk = if plan.config.backend == "through" {
            let mut appends = AppendPlan::PLAIN;
            appends.zeroed_auto = true;
            appends.pads_streams = true;
            appends.through_commits = true;
            PowerLoss::with_plan(appends)
        } else {
            PowerLoss::imitating(plan.config.backend.parse().unwrap(), plan.seed)
        };

        Host {
            disk: Arc::new(disk),
            writer: Writer::default(),
            circumstances: Circumstances::default(),
            swaps: 0,
            has_unsaved_pages: false,
            is_calm: false,
            crashes: 0,
            has_reserve: false,
            is_shared: false,
            waiting_readers: Vec::new(),
            armed: Vec::new(),
            full: None,
        }
    }

    pub(crate) fn has_small_disk(&self) -> bool {
        matches!(self.full, Some(Fullness::Small(_)))
    }

    fn note_call(&mut self, call: Call, path: &Path) {
        self.circumstances.note_call(call, path, self.writer);
        self.swaps +=
            u64::from(call == Call::Rename && path.extension().is_some_and(|ending| ending == "swap"));
    }

    /// Counts a call, and returns a fault that is due.
    fn take_due(&mut self, call: Call) -> Option<Armed> {
        let is_due = |armed: &mut Armed| {
            armed.remaining -= u64::from(armed.counted.includes(call));
            armed.remaining == 0
        };
        let index = self.armed.iter_mut().position(is_due)?;
        Some(self.armed.remove(index))
    }

    /// Returns the fault that a lack of descriptors or space causes in a call.
    fn shortage(&mut self, call: Call, path: &Path, size: u64) -> Option<Fault> {
        self.writer.has_met_full_disk |= self.full.is_some();
        if self.writer.descriptor_failures > 0 && needs_descriptor(call) {
            self.writer.descriptor_failures -= 1;
            return Some(Fault::on_any().error(Fault::EMFILE));
        }

        let Some(Fullness::CopyOnWrite(space)) = &mut self.full else { return None };
        if !matches!(call, Call::Write | Call::WriteFile | Call::Replace) {
            return None;
        }

        let is_journal = path.file_stem().is_some_and(|stem| stem == "kseg-journal");
        self.writer.has_failed_overwrite |= is_journal && size > *space;

        // Linux ends a write only at a page boundary. The first entry of an index crosses none, and a journal's writes start at one.
        let is_index = path.extension().is_some_and(|ending| ending == "index" || ending == "timeindex");
        let splits_entry = is_index && *space < size.min(TIME_ENTRY_LEN);
        let written = match *space {
            _ if splits_entry => 0,
            space if is_journal && space < size => space / PAGE_LEN * PAGE_LEN,
            space => size.min(space),
        };
        *space -= written;
        match call {
            _ if written == size => None,
            Call::Write if written > 0 => Some(Fault::on_any().short(written)),
            _ => Some(Fault::on_any().error_after(written, Fault::ENOSPC)),
        }
    }
}

impl Run {
    pub(crate) fn disk(&self) -> Arc<PowerLoss> {
        Arc::clone(&self.host.get().disk)
    }

    pub(crate) fn is_dead(&self) -> bool {
        let host = self.host.get();
        host.writer.is_dead || host.disk.is_off()
    }

    /// Returns the backend of a new writing process.
    pub(crate) fn start_writer(self: &Arc<Self>) -> Arc<dyn Backend> {
        self.host.get().writer = Writer { is_recovering: true, ..Writer::default() };

        let run = Arc::clone(self);
        let disk = if self.config.is_in_image { as_image(self.disk()) } else { self.disk() };
        Arc::new(Faulty::with_rule(disk, move |call, path, size| run.intercept(call, path, size)))
    }

    /// Returns the backend of another process, whose calls take `slowness` times as long as the writer's.
    pub(crate) fn tool_backend(self: &Arc<Self>, slowness: u32) -> Arc<dyn Backend> {
        let run = Arc::clone(self);
        Arc::new(Faulty::with_rule(self.disk(), move |call, path, size| {
            env::sleep((run.latency(call) * slowness).min(Duration::from_secs(3)));
            run.trace("tool", call, path, size);
            None
        }))
    }

    fn latency(&self, call: Call) -> Duration {
        let mut rng = Rng::with_seed(env::random());
        if self.config.stalls && !self.host.get().is_calm && rng.one_in(300) {
            return Duration::from_millis(rng.scaled(12));
        }
        Duration::from_micros(rng.u64(..if Counted::Syncs.includes(call) { 1000 } else { 40 }))
    }

    fn trace(&self, process: &str, call: Call, path: &Path, size: u64) {
        if self.is_traced {
            self.note(format_args!("      {process}: {call:?} {} {size}", path.display()));
        }
    }

    /// Delays a call of the writer, and chooses its fault.
    fn intercept(&self, call: Call, path: &Path, size: u64) -> Option<Fault> {
        if !self.is_dead() {
            env::sleep(self.latency(call));
        }

        let due = if self.is_dead() { None } else { self.host.get().take_due(call) };
        let fault = due.and_then(|armed| self.strike(armed, call, path));

        // The threads of a dead process still run to their end. A sync that failed would discard cached pages.
        if self.is_dead() {
            return Some(if call == Call::Flush { Fault::on_any().lost() } else { Fault::on_any() });
        }

        self.trace("writer", call, path, size);
        self.host.get().note_call(call, path);
        let is_recovering = self.host.get().writer.is_recovering;
        RarePath::of_call(call, path, is_recovering).into_iter().for_each(|path| self.reach(path));
        fault.or_else(|| self.host.get().shortage(call, path, size))
    }

    pub(crate) fn arm(&self, trouble: Trouble, rng: &mut Rng) {
        let counted = match trouble {
            Trouble::FailedSync => Counted::FileSyncs,
            _ => rng.pick(&[Counted::Calls, Counted::Syncs, Counted::NameChanges]),
        };
        let remaining = 1 + rng.scaled(if matches!(counted, Counted::Calls) { 10 } else { 6 });
        self.host.get().armed.push(Armed { trouble, counted, remaining, rng: rng.fork() });
    }

    fn strike(&self, Armed { trouble, mut rng, .. }: Armed, call: Call, path: &Path) -> Option<Fault> {
        self.note(format_args!("FAULT {trouble:?} before {call:?} of {}", path.display()));
        if self.host.get().writer.is_recovering {
            self.reach(RarePath::FaultInRecovery);
        }
        if trouble == Trouble::Damage {
            self.damage_a_file(&mut rng, true);
            let readers = std::mem::take(&mut self.host.get().waiting_readers);
            readers.into_iter().for_each(Waker::wake);
            return None;
        }

        self.oracle.get().may_lack_claims |= trouble != Trouble::Kill;
        let host = &mut *self.host.get();
        match trouble {
            Trouble::Kill => host.writer.is_dead = true,
            Trouble::PowerLoss => {
                // Some calls consist of several changes.
                host.disk.cut_at(host.disk.calls() + rng.u64(..5));
                host.writer.loses_power = true;
            }
            Trouble::FailedSync => {
                host.writer.has_failed_sync = true;
                host.has_unsaved_pages = true;
                if call == Call::SyncFile {
                    host.disk.fail_sync(1);
                    drop(host.disk.names().sync_file(path));
                    host.disk.fail_sync(0);
                }
                return Some(Fault::on_any());
            }
            Trouble::FullDisk if host.full.is_some() => {}
            Trouble::FullDisk if rng.bool() => {
                let size = host.disk.used_space() + rng.scaled(19);
                host.disk.set_capacity(Some(size));
                host.full = Some(Fullness::Small(size));
                host.has_reserve = !host.writer.is_recovering && !host.writer.has_fault();
            }
            // Backends that queue their writes rely on preallocated space.
            Trouble::FullDisk if self.config.queues_writes() || rng.bool() => {
                host.disk.fill_at(0);
                host.full = Some(Fullness::InPlace);
            }
            Trouble::FullDisk => host.full = Some(Fullness::CopyOnWrite(rng.scaled(14))),
            Trouble::NoDescriptors => {
                host.writer.descriptor_failures = 1 + rng.scaled(6);
                host.writer.has_lacked_descriptors = true;
            }
            Trouble::Damage => unreachable!("damage is done above"),
        }
        None
    }

    /// Fails the run if `work`, which the reserve is for, has failed for lack of space.
    pub(crate) fn check_reserve(&self, work: &str, error: &Error) {
        let host = self.host.get();
        let has_reserve = host.has_small_disk() && host.has_reserve && !host.is_shared;
        drop(host);

        // The guide names these as larger than the reserve.
        let needs_more = self.config.record_size_max > 8000
            || self.has_damage(|damage| {
                damage.target == Target::Journal || !matches!(damage.harm, Harm::FlipBit { .. })
            });
        let is_full = error.kind() == ErrorKind::DiskFull && !matches!(error, Error::RecordsLost { .. });
        if has_reserve && is_full && !self.excused.allows(Excuse::ReserveTooSmall, needs_more) {
            self.judge(|_| Rule::Progress.broken(format_args!("cannot {work} on a full disk: {error}")));
        }
    }

    /// Frees disk space and descriptors.
    pub(crate) fn relieve(&self) {
        let mut host = self.host.get();
        if host.full.take().is_some() || host.writer.descriptor_failures > 0 {
            self.note("space and descriptors are free again");
        }
        host.disk.fill_at(u64::MAX);
        host.disk.set_capacity(None);
        host.writer.descriptor_failures = 0;
    }

    /// Cancels the faults that have not struck yet, and ends the others.
    pub(crate) fn calm(&self) {
        self.relieve();

        let mut host = self.host.get();
        host.armed.clear();
        host.is_calm = true;
    }

    /// Replaces the disk with one of the states that a power loss can leave.
    pub(crate) fn reboot(&self, rng: &mut Rng) {
        let random = Loss::Random(rng.u64(..));
        let loss = rng.pick(&[Loss::Everything, Loss::Names, Loss::Bytes, random, random, random]);
        self.note(format_args!("reboot, losing {loss:?}"));
        let disk = Arc::new(self.disk().after_keeping_synced_maps(loss));
        self.oracle.get().may_lack_claims = true;

        let mut host = self.host.get();
        match host.full {
            Some(Fullness::InPlace) => disk.fill_at(0),
            Some(Fullness::Small(size)) => disk.set_capacity(Some(size.max(disk.used_space()))),
            Some(Fullness::CopyOnWrite(_)) | None => {}
        }
        host.disk = disk;
        host.circumstances.has_lost_power = true;
        host.has_reserve = false;
        host.has_unsaved_pages = false;
    }
}

/// Returns the paths and sizes of all files under `dir`.
pub(crate) fn files(backend: &dyn Backend, dir: &Path) -> Result<Vec<(PathBuf, u64)>, IoError> {
    let mut found = Vec::new();
    for entry in backend.names().list(dir)? {
        let path = dir.join(&entry.name);
        match entry.kind {
            Kind::Dir => found.extend(files(backend, &path)?),
            _ => found.push((path, entry.len)),
        }
    }
    Ok(found)
}
