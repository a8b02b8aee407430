//! The limits of the guarantees, which `docs/simulation.md` lists.
//!
//! Unlike a [known failure](crate::expected), an excuse does not end its seed. A check that accepts a wrong result or a refusal
//! because of such a limit does so through [`Excused::allows`], so that each campaign prints how many seeds have needed it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Excuse {
    /// Retention keeps a batch less than its limit, because that batch has blocked an append below the cap.
    BatchBlockedAppend,
    /// Damage destroys records that the manifest may lack, and no report names them.
    UnclaimedRecords,
    /// The same, for the latest saves of a position.
    UnclaimedPosition,
    /// Damage destroys the only evidence of a deletion.
    UndoneDeletion,
    /// A plain copy lists the loss of records that it lacks and whose deletion it has.
    DeletedRecordsListed,
    /// A reader in another process misses damaged records or positions without a report.
    OutsideReaderLacksReports,
    /// Another process or a backup has seen records that a failed sync or a recovery has dropped.
    DroppedRecordsSeen,
    /// `verify` raises an alarm while the store crashes or is damaged.
    VerifyDuringFault,
    /// A backup of a damaged store fails without reporting corruption.
    BackupOfDamagedStore,
    /// An open warns after a call that may have created a topic has failed or was cancelled.
    UnfinishedCreation,
    /// Large records or a lost file need more space than the reserve has.
    ReserveTooSmall,
    /// A damaged store, or one with short runs, makes progress only after another restart.
    ProgressAfterRestart,
    /// `self_repair` leaves damage in a file that the store never reads.
    UnreadDamage,
    /// After a deletion, a store refuses appends, because its reserve lacks inodes.
    ReserveLacksInodes,
    /// After a deletion, a `LogDir` refuses an atomic commit, because a new journal lacks inodes.
    JournalLacksInodes,
    /// After a deletion, a `LogDir` refuses appends that would take the space for a blocked compaction.
    SpaceKeptForCompaction,
    /// After a deletion, a store refuses appends until a running compaction has released its space.
    CompactionUnderWay,
}

impl Excuse {
    /// The excuses of the random calls.
    pub(crate) const OF_CALLS: &[Excuse] = &[
        Excuse::BatchBlockedAppend,
        Excuse::UnclaimedRecords,
        Excuse::UnclaimedPosition,
        Excuse::UndoneDeletion,
        Excuse::DeletedRecordsListed,
        Excuse::OutsideReaderLacksReports,
        Excuse::DroppedRecordsSeen,
        Excuse::VerifyDuringFault,
        Excuse::BackupOfDamagedStore,
        Excuse::UnfinishedCreation,
        Excuse::ReserveTooSmall,
        Excuse::ProgressAfterRestart,
        Excuse::UnreadDamage,
    ];

    /// The excuses of the progress phase.
    pub(crate) const OF_PROGRESS: &[Excuse] = &[
        Excuse::ReserveLacksInodes,
        Excuse::JournalLacksInodes,
        Excuse::SpaceKeptForCompaction,
        Excuse::CompactionUnderWay,
    ];
}

/// The excuses that one seed has needed. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Excused(Arc<Mutex<BTreeSet<Excuse>>>);

impl Excused {
    /// Returns whether the excuse `applies`, and notes it if so. Call it only for a result that would otherwise break a rule.
    pub(crate) fn allows(&self, excuse: Excuse, applies: bool) -> bool {
        if applies {
            self.note(excuse);
        }
        applies
    }

    pub(crate) fn note(&self, excuse: Excuse) {
        self.0.lock().insert(excuse);
    }
}

/// The number of seeds that have needed each excuse.
pub(crate) struct Tally(BTreeMap<Excuse, u64>);

impl Tally {
    pub(crate) fn new(excuses: &[Excuse]) -> Tally {
        Tally(excuses.iter().map(|&excuse| (excuse, 0)).collect())
    }

    pub(crate) fn add(&mut self, seed: &Excused) {
        for excuse in &*seed.0.lock() {
            *self.0.get_mut(excuse).expect("the excuse is listed for this phase") += 1;
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, " seeds  excuse")?;
        self.0.iter().try_for_each(|(excuse, count)| writeln!(f, "{count:6}  {excuse:?}"))
    }
}

#[test]
fn a_seed_counts_once_for_each_excuse_that_applied() {
    let seed = Excused::default();
    let allowed = [true, true, false].map(|applies| seed.clone().allows(Excuse::JournalLacksInodes, applies));
    assert!(!seed.allows(Excuse::ReserveLacksInodes, false));

    let mut tally = Tally::new(&Excuse::OF_PROGRESS[..2]);
    tally.add(&seed);
    tally.add(&Excused::default());

    assert_eq!(allowed, [true, true, false]);
    assert_eq!(tally.to_string(), " seeds  excuse\n     0  ReserveLacksInodes\n     1  JournalLacksInodes\n");
}
