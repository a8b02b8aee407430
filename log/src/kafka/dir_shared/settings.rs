//! The settings of a data directory, which select the mode of each recovery.

use super::mode::Mode;
use super::policy::{OnGap, RecoveryMode};
use crate::sync::Mutex;

/// The settings that a data directory applies to all of its logs.
pub(crate) struct DirSettings {
    pub(crate) mode: Mode,
    /// Whether [`syncs_before_roll`](Self::syncs_before_roll) holds in every phase.
    pub(crate) always_syncs_before_roll: bool,
    state: Mutex<State>,
}

struct State {
    phase: Phase,
    /// The mode that the caller has selected.
    selected: RecoveryMode,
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
    pub(crate) fn new(selected: RecoveryMode) -> Self {
        let state = State { phase: Phase::Locked, selected };
        DirSettings {
            mode: selected.role,
            always_syncs_before_roll: selected.sync_before_roll,
            state: Mutex::new(state),
        }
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
            // A truncation would leave a gap before the journalled records, and so could a roll without a sync.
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

    /// Returns whether a replay needs [lean](kseg_segment::SegmentConfig::is_lean) segments.
    ///
    /// A journal can have records for more partitions than the process has descriptors.
    pub(crate) fn replays_into_lean_segments(&self) -> bool {
        self.state.lock().phase == Phase::Replaying { is_broker_dir: false }
    }

    /// Makes all later recoveries fill a gap before journalled records.
    pub(crate) fn accept_gaps(&self) {
        self.state.lock().selected.on_gap = OnGap::Fill;
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn the_choices_of_a_replay_end_with_it() {
        let settings = DirSettings::new(RecoveryMode::default());

        settings.advance_to(Phase::Replaying { is_broker_dir: false });
        assert!(settings.recovery_mode().protect_durable);
        assert!(settings.syncs_before_roll());
        assert!(settings.replays_into_lean_segments());

        settings.advance_to(Phase::Serving);
        assert!(!settings.recovery_mode().protect_durable);
        assert!(!settings.syncs_before_roll());
        assert!(!settings.replays_into_lean_segments());
    }
}
