//! Other processes that read, verify and copy the store's directory between the writer's backend calls.

use std::io::ErrorKind::NotFound;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::{JoinHandle, simulation};
use kseg_io_backends::{Backend, IoError, Kind, Loss, PowerLoss};
use kseg_repair::internal::unattended::{Accept, repair_store};
use kseg_repair::{Finding, Problem, Severity, StepKind, Verifier};
use kseg_store::{Error, ErrorKind, ReadOnlyStore, Record, Store, StoreBuilder};

use crate::coverage::RarePath;
use crate::excuses::Excuse;
use crate::expected::Symptom;
use crate::host::files;
use crate::layout::{Batch, batches};
use crate::oracle::{Demand, PartitionView, StoreView, Tick};
use crate::plan::{Choose, DAY, Tool};
use crate::reads::view_store;
use crate::run::{Checked, ROOT, Rule, Run, Violation, require};

#[derive(Default)]
pub(crate) struct Tools {
    running: Vec<JoinHandle<()>>,
    /// The number of directories that copies have used.
    directories: u32,
    /// The last complete backup, which the next one updates.
    backup: Option<Backup>,
    is_backing_up: bool,
    /// A copy that is to be repeated after the next close.
    first_pass: Option<String>,
}

#[derive(Clone)]
pub(crate) struct Backup {
    pub(crate) path: String,
    since: Tick,
    demand: Demand,
    era: Era,
}

/// Changes whenever records that another process may have seen are dropped.
type Era = (u32, Tick);

/// The reason why a tool has no good result.
enum Complaint {
    Error(Error),
    Violation(Violation),
}

impl From<Error> for Complaint {
    fn from(error: Error) -> Complaint {
        Complaint::Error(error)
    }
}

impl From<Violation> for Complaint {
    fn from(violation: Violation) -> Complaint {
        Complaint::Violation(violation)
    }
}

/// Returns the options for opening a copy, in which no maintenance runs.
pub(crate) fn builder(backend: Arc<dyn Backend>) -> StoreBuilder {
    Store::builder().custom_backend(backend).maintenance_interval(10_000 * DAY)
}

fn open_read_only(backend: &Arc<dyn Backend>) -> Result<ReadOnlyStore, Error> {
    builder(Arc::clone(backend)).open_read_only(ROOT)
}

impl Run {
    fn era(&self) -> Era {
        let oracle = self.oracle.get();
        (oracle.rollbacks, oracle.healthy_since)
    }

    fn new_directory(&self, purpose: &str) -> String {
        self.host.get().is_shared = true;

        let mut tools = self.tools.get();
        tools.directories += 1;
        format!("/{purpose}{}", tools.directories)
    }

    /// Starts a tool, which keeps running while the writer restarts.
    pub(crate) fn start_tool(self: &Arc<Self>, tool: Tool, mut rng: Rng) {
        if self.tools.get().running.iter().filter(|tool| !tool.is_finished()).count() >= 2 {
            return;
        }

        let run = Arc::clone(self);
        let process = simulation::spawn_process("tool", move || run.run_tool(tool, &mut rng));
        self.tools.get().running.push(process);
    }

    pub(crate) fn wait_for_tools(&self) {
        let running = std::mem::take(&mut self.tools.get().running);
        // The driver collects the panics of all threads.
        running.into_iter().for_each(|tool| drop(tool.join()));
    }

    /// Forgets the copies that were never synced.
    pub(crate) fn forget_copies(&self) {
        self.tools.get().first_pass = None;
    }

    fn run_tool(self: &Arc<Self>, tool: Tool, rng: &mut Rng) {
        let backend = self.tool_backend(rng.pick(&[1, 1, 10, 100]));
        let (era, crashes) = (self.era(), self.host.get().crashes);
        self.note(format_args!("another process begins {tool:?}"));

        let result = match tool {
            Tool::Read => self.read_outside(&backend, rng),
            Tool::Verify => verify(&*backend).map_err(Complaint::from),
            Tool::Backup => self.back_up_outside(&backend),
            Tool::Copy | Tool::CopyTwice => self.copy_running_store(&*backend, tool, rng),
        };
        self.note(format_args!("another process ends {tool:?}"));

        // Until the store is reopened, other processes can see records that a failed sync has lost.
        let has_lost_records = self.era() != era || self.host.get().has_unsaved_pages;
        if self.disk().is_off() {
            return;
        }
        // A shutdown that fails, or meets a full disk, keeps the journal.
        let writer = self.host.get().writer;
        let has_crashed = self.is_dead()
            || writer.has_failed_close
            || (writer.is_closing && writer.has_met_full_disk)
            || self.host.get().crashes != crashes;
        match result {
            Ok(()) => {}
            Err(Complaint::Error(error)) if error.kind() == ErrorKind::DiskFull => {}
            // A crash leaves files that need a recovery.
            Err(Complaint::Error(error)) if has_crashed && error.kind() == ErrorKind::ReopenRequired => {}
            Err(Complaint::Error(error))
                if self.is_damaged()
                    && matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::ReopenRequired) => {}
            Err(_) if has_lost_records => self.excused.note(Excuse::DroppedRecordsSeen),
            Err(_) if tool == Tool::Verify && (has_crashed || self.is_damaged()) => {
                self.excused.note(Excuse::VerifyDuringFault)
            }
            // A backup refuses an update that would remove records which the store has lost.
            Err(Complaint::Error(error))
                if tool == Tool::Backup && error.kind() == ErrorKind::InvalidInput && self.is_damaged() =>
            {
                self.excused.note(Excuse::BackupOfDamagedStore)
            }
            Err(Complaint::Error(error)) => {
                let is_deleted = tool == Tool::Read && error.kind() == ErrorKind::Closed;
                let symptom = is_deleted.then_some(Symptom::ReaderFindsTopicDeleted);
                let message = format!("outside {tool:?}: {error}");
                self.fail_with(Violation { rule: Rule::NoFalseAlarm, message, symptom });
            }
            Err(Complaint::Violation(found)) => {
                let symptom = found.symptom.filter(|symptom| {
                    matches!(symptom, Symptom::CopyRefused | Symptom::GapInCopyWithoutManifest)
                });
                let message = format!("outside {tool:?}: {}", found.message);
                self.fail_with(Violation { rule: found.rule, message, symptom });
            }
        }
    }

    fn read_outside(&self, backend: &Arc<dyn Backend>, rng: &mut Rng) -> Result<(), Complaint> {
        let plan = rng.pick(&self.config.topics);
        let Some(place) = self.oracle.get().stable_place(plan.name, rng.u32(..plan.partitions)) else {
            return Ok(());
        };
        let since = self.oracle.get().tick();
        let earlier_damage = self.oracle.get().damage.len();

        let mut view = PartitionView::default();
        let mut read = || {
            let partition = open_read_only(backend)?.topic(place.name)?.partition(place.index)?;
            view.end = partition.end_offset()?;
            view.covered = 0..view.end;
            if rng.bool() {
                view.records = partition.read_all()?.collect::<Result<_, _>>()?;
            } else {
                let mut tail = partition.tail_from(partition.start_offset()?)?;
                while let Some(record) = tail.next_timeout(Duration::from_millis(30))? {
                    view.records.push(record);
                }
            }
            partition.start_offset()
        };
        view.start = match read() {
            _ if self.oracle.get().may_be_deleted(place) => return Ok(()),
            Err(Error::OffsetOutOfRange { offset, resume_from, .. }) if offset < resume_from => return Ok(()),
            // To a reader, a shortened segment or journal is a truncation, and another id is a new topic.
            Err(Error::OffsetOutOfRange { .. })
                if self.has_damage(|damage| damage.reaches(&place.to_string())) =>
            {
                return Ok(());
            }
            start => start?,
        };

        // The read may have obeyed a deletion that damage has undone since.
        let first = view.records.first().map_or(view.end, |record| record.offset());
        if self.oracle.get().has_damaged_deletion(place, first, earlier_damage) {
            view.covered.start = first;
            self.excused.note(Excuse::UndoneDeletion);
        }

        self.reach(RarePath::OutsideRead);
        let mut oracle = self.oracle.get().without_reports();
        Ok(oracle.check_partition(place, &view, since, self.outside_demand())?)
    }

    /// Queued writes reach the files only with their sync.
    fn outside_demand(&self) -> Demand {
        if self.config.queues_writes() { Demand::Durable } else { Demand::Acknowledged }
    }

    fn back_up_outside(&self, backend: &Arc<dyn Backend>) -> Result<(), Complaint> {
        let Some(backup) = self.begin_backup(self.outside_demand()) else { return Ok(()) };
        let result = open_read_only(backend).and_then(|store| store.backup(&backup.path, |_, _| {}));

        self.end_backup(backup, result.is_ok() && !self.disk().is_off());
        Ok(result.map(drop)?)
    }

    /// Returns the next backup, unless one is running. One with records that the store has dropped cannot be updated.
    pub(crate) fn begin_backup(&self, demand: Demand) -> Option<Backup> {
        if std::mem::replace(&mut self.tools.get().is_backing_up, true) {
            return None;
        }

        let era = self.era();
        let previous = self.tools.get().backup.clone().filter(|backup| backup.era == era);
        let path = previous.map_or_else(|| self.new_directory("backup"), |backup| backup.path);
        self.note(format_args!("back up to {path}"));
        Some(Backup { path, since: self.oracle.get().tick(), demand, era })
    }

    pub(crate) fn abandon_backup(&self) {
        let mut tools = self.tools.get();
        tools.backup = None;
        tools.is_backing_up = false;
    }

    /// Checks that a backup survives a power loss. An interrupted update must leave the previous one or a later one.
    pub(crate) fn end_backup(&self, backup: Backup, is_complete: bool) {
        let previous = self.tools.get().backup.take().filter(|previous| previous.path == backup.path);
        if previous.is_some() {
            self.reach(if is_complete { RarePath::BackupUpdate } else { RarePath::InterruptedBackupUpdate });
        }

        let promised = if is_complete { Some(backup) } else { previous };
        if let Some(Backup { path, since, demand, era }) = &promised
            && let Err(found) = self.check_copy(path, Loss::Everything, *since, *demand).and_then(|()| {
                if is_complete && since % 4 == 0 && !self.is_damaged() {
                    self.check_restore(path)
                } else {
                    Ok(())
                }
            })
            && !self.excused.allows(Excuse::DroppedRecordsSeen, *era != self.era())
        {
            let symptom = found.symptom.filter(|symptom| matches!(symptom, Symptom::EntryIsLost(_)));
            self.fail_with(Violation {
                rule: found.rule,
                message: format!("backup: {}", found.message),
                symptom,
            });
        }

        let mut tools = self.tools.get();
        tools.backup = promised;
        tools.is_backing_up = false;
    }

    /// Restores one topic of a backup into a new store on another disk, and compares the two after a power loss.
    fn check_restore(&self, backup: &str) -> Checked {
        let disk = Arc::new(self.disk().after(Loss::Everything));
        let compared = simulation::process(simulation::DESCRIPTOR_LIMIT, || {
            let source = builder(disk.clone()).open_read_only(backup)?;
            let name = self.config.topics[0].name;
            if source.topic(name).is_err() {
                return Ok(true);
            }

            builder(disk.clone()).open("/restored")?.topic("other")?;
            source.restore_topic(name, "/restored")?;
            self.reach(RarePath::RestoredTopic);

            let disk = Arc::new(disk.after(Loss::Everything));
            let contents = |path| {
                let mut found = Vec::new();
                for partition in builder(disk.clone()).open(path)?.topic(name)?.partitions() {
                    let records = partition.read_all()?.collect::<Result<Vec<_>, _>>()?;
                    found.push((records, partition.end_offset(), partition.positions()?));
                }
                Ok::<_, Error>(found)
            };
            Ok::<_, Error>(contents(backup)? == contents("/restored")?)
        });

        require!(Records, matches!(compared, Ok(true)), "the restored topic differs: {compared:?}");
        Ok(())
    }

    /// Opens a copy on another disk, compares it with the model, and appends to it.
    fn check_copy(&self, path: &str, loss: Loss, since: Tick, demand: Demand) -> Checked {
        let mut opened = self.open_copy(Arc::new(self.disk().after(loss)), path);
        if demand == Demand::Nothing {
            match &opened {
                Ok(view) => self.oracle.get().check_lacks_only_newest(view)?,
                Err(error) if error.kind() == ErrorKind::Corrupt => {
                    let disk = Arc::new(self.disk().after(loss));
                    let lacks_more =
                        simulation::process(simulation::DESCRIPTOR_LIMIT, || repair_copy(&disk, path));
                    if lacks_more.is_ok_and(|lacks_more| lacks_more) {
                        opened = self.open_copy(disk, path);
                    }
                }
                Err(_) => {}
            }
        }

        match opened {
            Ok(view) => self.oracle.get().check_copy(&view, since, demand),
            // A copy can have the damage too.
            Err(error) if error.kind() == ErrorKind::Corrupt && self.is_damaged() => Ok(()),
            Err(error) => {
                let symptom = (error.kind() == ErrorKind::Corrupt).then_some(Symptom::CopyRefused);
                Rule::Opens.broken(error).map_err(|found| found.showing(symptom))
            }
        }
    }

    fn open_copy(&self, disk: Arc<PowerLoss>, path: &str) -> Result<StoreView, Error> {
        simulation::process(simulation::DESCRIPTOR_LIMIT, || {
            let store = builder(disk).open(path)?;
            let (view, errors) = view_store(&store, &self.config);
            errors.into_iter().try_for_each(|(_, error)| Err(error))?;

            for topic in view.topics.iter().filter(|topic| !topic.plan.has_cap) {
                store.topic(topic.plan.name)?.append(Record::new("value").key("key"))?.wait()?;
            }
            store.close().map(|()| view)
        })
    }

    fn copy_running_store(&self, backend: &dyn Backend, tool: Tool, rng: &mut Rng) -> Result<(), Complaint> {
        let path = self.new_directory("copy");
        let since = self.oracle.get().tick();
        let was_closing = self.host.get().writer.is_closing;
        let swaps = self.host.get().swaps;
        // The disk is full, or the power is off.
        if copy_files(backend, Path::new(ROOT), Path::new(&path), rng).is_err() {
            return Ok(());
        }

        // The promise is for a store that stays open. A folder of a replaced topic needs a decision by a person.
        let oracle = self.oracle.get();
        let is_promised = !was_closing
            && oracle.has_stayed_open(since)
            && !self.config.topics.iter().any(|topic| oracle.has_deletion(topic.name, since));
        drop(oracle);
        if !is_promised || self.is_damaged() || self.host.get().writer.is_recovering {
            return Ok(());
        }

        if tool == Tool::CopyTwice {
            self.tools.get().first_pass = Some(path);
            return Ok(());
        }
        self.reach(RarePath::LiveCopy);
        let has_merged = self.host.get().swaps != swaps;
        let lacks_manifest =
            matches!(self.disk().names().stat(&Path::new(&path).join("kseg-manifest")), Ok(None));
        let Err(found) = self.check_copy(&path, Loss::Nothing, since, Demand::Nothing) else { return Ok(()) };

        let symptom = match found.symptom {
            _ if !has_merged => None,
            Some(Symptom::UnreportedGap) if lacks_manifest => Some(Symptom::GapInCopyWithoutManifest),
            other => other,
        };
        Err(found.showing(symptom).into())
    }

    /// Copies the closed store over an earlier copy, which then has all of its records.
    pub(crate) fn repeat_copy(&self, rng: &mut Rng) {
        let Some(path) = self.tools.get().first_pass.take() else { return };
        if self.is_damaged() || copy_files(&*self.disk(), Path::new(ROOT), Path::new(&path), rng).is_err() {
            return;
        }
        self.note(format_args!("copy the closed store over {path}"));
        self.reach(RarePath::SecondCopy);

        let since = self.oracle.get().tick();
        if let Err(found) = self.check_copy(&path, Loss::Nothing, since, Demand::Acknowledged) {
            self.fail(found.rule, format_args!("second copy: {}", found.message));
        }
    }
}

/// Checks that `verify` raises no alarm. Next to a writer, it may describe the unfinished ends of files.
pub(crate) fn verify(backend: &dyn Backend) -> Checked {
    let report = match Verifier::new(backend).deep(true).threads(1).directory(Path::new(ROOT)) {
        Ok(report) => report,
        Err(error) => return Rule::NoFalseAlarm.broken(error),
    };

    for Finding { problem, severity, path, message, .. } in report.findings {
        let claims_loss =
            matches!(problem, Problem::OffsetGap | Problem::MissingLog | Problem::CheckpointOffset);
        let is_alarm = severity == Severity::Error || claims_loss;
        require!(NoFalseAlarm => Some(Symptom::Finding(problem, severity)), !is_alarm, "{severity:?} {problem:?} in {}: {message}", path.display());
    }
    Ok(())
}

/// Repairs a copy, and returns whether it had lost a folder, the journal, or records that others follow.
fn repair_copy(disk: &Arc<PowerLoss>, path: &str) -> Result<bool, kseg_log::Error> {
    let before = files(&**disk, Path::new(path))?;
    let mut steps = Vec::new();
    repair_store(disk.clone(), Path::new(path), Accept::All, &mut steps)?;
    let after = files(&**disk, Path::new(path))?;
    let is_segment = |file: &Path| file.extension().is_some_and(|ending| ending == "log");

    for step in steps.iter().filter(|step| step.kind == StepKind::Lost) {
        let place = if is_segment(&step.path) { step.path.parent().unwrap() } else { &step.path };
        if !before.iter().any(|(file, _)| file.starts_with(place)) {
            return Ok(true);
        }

        let Some(lost) = &step.offsets else { continue };
        for (file, _) in after.iter().filter(|(file, _)| file.starts_with(place) && is_segment(file)) {
            let segment = disk.names().read(file, u64::MAX)?.unwrap_or_default();
            let is_later =
                |batch: &Batch| batch.has_records() && batch.offsets.start >= lost.end.get() as u64;
            if batches(&segment).iter().any(is_later) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Copies a directory file by file, in the order of the names or in a random one. Skips files that disappear.
fn copy_files(backend: &dyn Backend, from: &Path, to: &Path, rng: &mut Rng) -> Result<(), IoError> {
    let names = backend.names();
    let mut entries = match names.list(from) {
        Err(error) if error.kind() == NotFound => return Ok(()),
        listed => listed?,
    };
    if rng.bool() {
        rng.shuffle(&mut entries);
    }
    names.create_dir_all(to)?;

    for entry in entries {
        let (from, to) = (from.join(&entry.name), to.join(&entry.name));
        if entry.kind == Kind::Dir {
            copy_files(backend, &from, &to, rng)?;
        } else if let Some(contents) = names.read(&from, u64::MAX)? {
            names.write(&to, &contents, false)?;
        }
        env::yield_now();
    }
    Ok(())
}
