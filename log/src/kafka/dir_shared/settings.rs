//! The settings of a data directory, which select the mode of each recovery.
//!
//! No switch is ever turned off again, and the phase only advances.

use super::policy::{OnGap, RecoveryMode};
use super::rules::DirRules;
use crate::sync::Mutex;

/// The settings that a data directory applies to all of its logs.
pub(crate) struct DirSettings {
    pub(crate) rules: DirRules,
    state: Mutex<State>,
}

struct State {
    phase: Phase,
    /// The mode that the caller has selected.
    selected: RecoveryMode,
    decompressed_limit: Option<usize>,
    is_single_node: bool,
}

/// The progress of opening a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// No log has been opened.
    Locked,
    /// Only a replay opens logs. The directory of an offline repair stays in this phase.
    Replaying { is_broker_dir: bool },
    /// The caller has the directory.
    Serving,
}

impl DirSettings {
    pub(crate) fn new(rules: DirRules, selected: RecoveryMode) -> Self {
        let state = State { phase: Phase::Locked, selected, decompressed_limit: None, is_single_node: false };
        DirSettings { rules, state: Mutex::new(state) }
    }

    pub(crate) fn advance_to(&self, phase: Phase) {
        let mut state = self.state.lock();
        debug_assert!(state.phase < phase, "the phase only advances");
        state.phase = phase;
    }

    /// Returns the mode for a recovery that starts now.
    pub(crate) fn recovery_mode(&self) -> RecoveryMode {
        let state = self.state.lock();
        match state.phase {
            // The caller has not yet been able to say whether recovery may truncate durable records. Also, a replay that
            // rolls must not leave a gap for the next one.
            Phase::Locked | Phase::Replaying { .. } => {
                RecoveryMode { protect_durable: true, sync_before_roll: true, ..state.selected }
            }
            Phase::Serving => state.selected,
        }
    }

    /// Returns whether a segment is synced before its successor is created.
    pub(crate) fn syncs_before_roll(&self) -> bool {
        self.recovery_mode().sync_before_roll
    }

    /// Returns whether a segment that is opened now is [lean](kseg_segment::Segment::lean).
    pub(crate) fn opens_lean_segments(&self) -> bool {
        match self.state.lock().phase {
            // A journal can have records for more partitions than the process has descriptors.
            Phase::Replaying { is_broker_dir } => !is_broker_dir,
            Phase::Locked | Phase::Serving => self.rules.has_lean_segments,
        }
    }

    /// Returns the largest decompressed size of a batch in a leader's append, for logs without a limit of their own.
    pub(crate) fn decompressed_limit(&self) -> Option<usize> {
        self.state.lock().decompressed_limit
    }

    /// Returns whether the directory belongs to a broker without replicas.
    pub(crate) fn is_single_node(&self) -> bool {
        self.state.lock().is_single_node
    }

    pub(crate) fn set_single_node(&self) {
        self.state.lock().is_single_node = true;
    }

    pub(crate) fn protect_durable_records(&self) {
        self.state.lock().selected.protect_durable = true;
    }

    pub(crate) fn sync_before_roll(&self) {
        self.state.lock().selected.sync_before_roll = true;
    }

    /// Makes all later recoveries fill a gap before journalled records.
    pub(crate) fn accept_gaps(&self) {
        self.state.lock().selected.on_gap = OnGap::Fill;
    }

    pub(crate) fn limit_decompression(&self, bytes: usize) {
        self.state.lock().decompressed_limit = Some(bytes);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn the_choices_of_a_replay_end_with_it() {
        let settings = DirSettings::new(DirRules::KAFKA, RecoveryMode::default());

        settings.advance_to(Phase::Replaying { is_broker_dir: false });
        assert!(settings.recovery_mode().protect_durable);
        assert!(settings.syncs_before_roll());
        assert!(settings.opens_lean_segments());

        settings.advance_to(Phase::Serving);
        assert!(!settings.recovery_mode().protect_durable);
        assert!(!settings.syncs_before_roll());
        assert!(!settings.opens_lean_segments());
    }
}
