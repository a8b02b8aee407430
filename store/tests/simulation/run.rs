//! The state that all threads of one run share.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use kseg_io_backends::internal::env::Instant;
use kseg_store::{Error, ErrorKind, Store};
use parking_lot::{Mutex, MutexGuard};

use crate::coverage::RarePath;
use crate::damage::{Damage, Harm, Target};
use crate::excuses::Excused;
use crate::expected::{Expected, Symptom};
use crate::host::Host;
use crate::oracle::{Oracle, Tick};
use crate::plan::{Config, Plan};
use crate::tools::Tools;

/// The store's directory.
pub(crate) const ROOT: &str = "/data";

/// A property that the store must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Each acknowledged record is readable once, or is reported as lost after damage to it.
    Records,
    /// A loss is reported only for offsets whose bytes were damaged.
    Losses,
    /// A repair succeeds, and `verify` then finds no error.
    Repairs,
    /// Offsets are not reused, and deleted records stay deleted.
    Offsets,
    /// Transactions and atomic appends are whole.
    Atomicity,
    Positions,
    Topics,
    /// A call fails only because of a fault, and with the kind of that fault.
    Errors,
    /// An undamaged store raises no alarm.
    NoFalseAlarm,
    /// A store opens, unless its documentation says otherwise for its damage.
    Opens,
    /// When the faults stop, every topic takes appends, and consumers reach the end.
    Progress,
    /// Disk use stays within its limits under load, and returns to them when the faults stop.
    DiskUse,
    /// Each of these tasks ends within a bounded time once it is due.
    Retention,
    Removal,
    Compaction,
    Flush,
    Checkpoint,
    /// A call does not wait for background work.
    Latency,
    /// On a full disk, a log opens, reads and deletes, and then takes appends again.
    FullDisk,
    NoPanicOrHang,
}

#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) rule: Rule,
    pub(crate) message: String,
    pub(crate) symptom: Option<Symptom>,
}

pub(crate) type Checked = Result<(), Violation>;

impl Rule {
    pub(crate) fn broken(self, message: impl Display) -> Checked {
        Err(Violation { rule: self, message: message.to_string(), symptom: None })
    }
}

impl Violation {
    pub(crate) fn showing(self, symptom: Option<Symptom>) -> Violation {
        Violation { symptom, ..self }
    }
}

/// Returns a violation of the rule unless the condition holds. A symptom can follow the rule.
macro_rules! require {
    ($rule:ident => $symptom:expr, $condition:expr, $($message:tt)*) => {
        if !$condition {
            $crate::run::Rule::$rule.broken(format!($($message)*)).map_err(|found| found.showing($symptom))?;
        }
    };
    ($rule:ident, $condition:expr, $($message:tt)*) => {
        if !$condition {
            $crate::run::Rule::$rule.broken(format!($($message)*))?;
        }
    };
}
pub(crate) use require;

/// The result of a run.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The first violation, at which the run ends.
    pub(crate) violation: Option<Violation>,
    /// The known failure that explains it.
    pub(crate) expected: Option<Expected>,
    /// The damage that had not been repaired at that time.
    pub(crate) damage: Vec<Damage>,
    pub(crate) history: Vec<String>,
    pub(crate) paths: BTreeSet<RarePath>,
    pub(crate) excused: Excused,
}

/// State of the test itself. Using it is not a point at which threads switch.
#[derive(Default)]
pub(crate) struct Shared<T>(Mutex<T>);

impl<T> Shared<T> {
    #[track_caller]
    pub(crate) fn get(&self) -> MutexGuard<'_, T> {
        self.0.try_lock().expect("the test's state is never held during a call of the store")
    }
}

pub(crate) struct Run {
    pub(crate) config: Config,
    pub(crate) is_traced: bool,
    pub(crate) host: Shared<Host>,
    pub(crate) oracle: Shared<Oracle>,
    pub(crate) tools: Shared<Tools>,
    pub(crate) excused: Excused,
    outcome: Arc<Shared<Outcome>>,
    started: Instant,
}

impl Run {
    pub(crate) fn new(plan: &Plan, outcome: Arc<Shared<Outcome>>) -> Arc<Run> {
        let excused = outcome.get().excused.clone();
        Arc::new(Run {
            config: plan.config.clone(),
            is_traced: plan.is_traced,
            host: Shared(Mutex::new(Host::new(plan))),
            oracle: Shared(Mutex::new(Oracle::new(excused.clone()))),
            tools: Shared::default(),
            excused,
            outcome,
            started: Instant::now(),
        })
    }

    /// Adds an event to the history.
    pub(crate) fn note(&self, event: impl Display) {
        if !self.has_failed() {
            let line = format!("{:11.6} {event}", self.started.elapsed().as_secs_f64());
            self.outcome.get().history.push(line.replace("00000000000000000", ""));
        }
    }

    pub(crate) fn reach(&self, path: RarePath) {
        if !self.has_failed() {
            self.outcome.get().paths.insert(path);
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.outcome.get().violation.is_some()
    }

    pub(crate) fn fail(&self, rule: Rule, message: impl Display) {
        self.fail_with(Violation { rule, message: message.to_string(), symptom: None });
    }

    /// Records a violation, and kills the writer so that the run ends.
    pub(crate) fn fail_with(&self, violation: Violation) {
        if self.has_failed() {
            return;
        }

        let mut outcome = self.outcome.get();
        let oracle = self.oracle.get();
        let mut host = self.host.get();
        outcome.expected =
            violation.symptom.and_then(|symptom| host.circumstances.explain(symptom, &oracle.damage));
        outcome.violation = Some(violation);
        outcome.damage.clone_from(&oracle.damage);
        host.writer.is_dead = true;
    }

    /// Gives a result of the writer to the oracle. The results of a dead process reach nobody.
    pub(crate) fn judge(&self, check: impl FnOnce(&mut Oracle) -> Checked) {
        if self.is_dead() {
            return;
        }

        let verdict = check(&mut self.oracle.get());
        if let Err(violation) = verdict {
            self.fail_with(violation);
        }
    }

    pub(crate) fn is_damaged(&self) -> bool {
        !self.oracle.get().damage.is_empty()
    }

    pub(crate) fn is_damaged_in(&self, topic: &str) -> bool {
        self.has_damage(|damage| damage.concerns(topic))
    }

    pub(crate) fn has_damage(&self, is_relevant: impl Fn(&Damage) -> bool) -> bool {
        self.oracle.get().damage.iter().any(is_relevant)
    }

    /// Adds a message of the store to the history. No check reads it.
    pub(crate) fn report(&self, message: impl Display) {
        self.note(format_args!("  reported: {message}"));
    }

    /// Passes the store's reports of losses to the oracle.
    pub(crate) fn report_losses(&self, store: &Store) {
        for loss in store.losses() {
            if !self.oracle.get().losses.contains(&loss) {
                self.report(&loss);
            }
            self.judge(|oracle| oracle.check_loss(&loss));
        }
    }

    /// Returns whether a fault of the machine explains an error of the writer.
    pub(crate) fn has_fault_for(&self, error: &Error) -> bool {
        let writer = self.host.get().writer;
        match error.kind() {
            _ if self.is_dead() => true,
            // Only a file system that overwrites in place keeps the journal usable.
            ErrorKind::ReopenRequired if writer.has_failed_overwrite => true,
            ErrorKind::ReopenRequired => writer.has_failed_sync || self.has_damage(needs_recovery),
            ErrorKind::DiskFull => writer.has_met_full_disk,
            ErrorKind::ProcessLimit => writer.has_lacked_descriptors,
            _ => false,
        }
    }

    /// Checks that a fault or damage explains an error of the writer.
    pub(crate) fn explain(&self, error: &Error) {
        self.explain_in(&Vec::from_iter(self.config.topics.iter().map(|plan| plan.name)), error);
    }

    /// Works like [`explain`](Self::explain) for a call that has used only these `topics`.
    pub(crate) fn explain_in(&self, topics: &[&str], error: &Error) {
        if self.is_dead() {
            return;
        }
        let kind = error.kind();
        self.report(format_args!("{kind:?}: {error}"));

        let is_damage = kind == ErrorKind::Corrupt && topics.iter().any(|topic| self.is_damaged_in(topic));
        if kind == ErrorKind::DiskFull && self.is_damaged() {
            self.reach(RarePath::DamageOnFullDisk);
        }
        if kind == ErrorKind::DiskFull && self.host.get().has_small_disk() {
            self.reach(RarePath::SmallDisk);
        }
        if !is_damage && !self.has_fault_for(error) {
            self.fail(Rule::Errors, format_args!("no fault explains {kind:?}: {error}"));
        }
        self.host.get().writer.must_reopen |= kind == ErrorKind::ReopenRequired;
    }
}

/// Returns whether the running process has had a file shortened under its appender, or has lost a file that it writes.
fn needs_recovery(damage: &Damage) -> bool {
    let has_ending = |ending| damage.path.extension().is_some_and(|found| found == ending);
    let is_written =
        damage.target == Target::Journal || ["log", "swap", "cleaned"].into_iter().any(has_ending);
    let is_fatal =
        matches!(damage.harm, Harm::Truncate { .. }) || (damage.harm == Harm::Remove && is_written);
    is_fatal && damage.until == Tick::MAX
}
