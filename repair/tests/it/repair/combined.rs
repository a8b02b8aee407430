//! Faults combined with each other, with compaction, or with a log start inside a transaction.

use kseg_format::checkpoint::checkpoint_files::{CLEANER_OFFSETS, LOG_STARTS};
use kseg_repair::StepKind;

use super::{Script, committed, count, repair, verified};
use crate::sample::some;
use crate::support::{contents, name, overwrite, remove};

impl Script {
    fn checkpoint(&self, file: &str, offset: i64) {
        let (path, text) = (self.bench.dir.with_file_name(file), format!("0\n1\nt 0 {offset}\n"));
        self.bench.backend.names().replace(&path, text.as_bytes()).unwrap();
    }

    fn remove_files(&self, base: i64, kinds: &[&str]) {
        for kind in kinds {
            self.bench.backend.names().remove(&self.bench.dir.join(name(base, kind))).unwrap();
        }
    }

    /// Removes batches as compaction would. The places of the later batches in their file become invalid.
    fn compact(&self, first: usize, last: usize) {
        let (file, start) = (&self.places[first].0, self.places[first].1.start);
        let mut bytes = contents(&self.bench, file);
        bytes.drain(start..self.places[last].1.end);
        overwrite(&self.bench, file, &bytes);
        self.checkpoint(CLEANER_OFFSETS, last as i64 + 1);
    }
}

const SEGMENT: [&str; 4] = ["log", "index", "timeindex", "txnindex"];

#[test]
fn two_damaged_neighbours_cost_no_other_batch() {
    // The base offset (raised, then lowered), the length, the leader epoch, the magic and the value.
    const FLIPS: [(usize, u8); 6] = [(7, 16), (0, 128), (11, 4), (15, 2), (16, 4), (90, 1)];
    for (first, second) in some(4, FLIPS.into_iter().flat_map(|first| FLIPS.map(|second| (first, second)))) {
        for offset in [1, 6] {
            let script = Script::new("x x x x x | x x x x x").killed();
            script.damage(offset, |bytes| bytes[first.0] ^= first.1);
            script.damage(offset + 1, |bytes| bytes[second.0] ^= second.1.saturating_mul(2));
            let case = format!("{first:?} and {second:?} at offset {offset}");
            assert_eq!(count(repair(&script.bench, false), StepKind::Refused), 0, "{case}");
            let is_undamaged = |other: &i64| !(offset..offset + 2).contains(&(*other as usize));
            let (kept, _) = verified(&script.bench);
            assert!(
                kept.iter().copied().filter(is_undamaged).eq((0..10).filter(is_undamaged)),
                "{case}: {kept:?}"
            );
        }
    }
}

#[test]
fn a_damaged_index_entry_for_a_lost_marker_commits_nothing() {
    for words in ["x d1 a1 x d1 c1 d2 a2 x", "x d1 a1 x | d1 c1 d2 a2 x"] {
        // The first and last byte of each field.
        for (byte, bit) in some(
            3,
            [1, 2, 9, 10, 17, 18, 25, 26, 33].into_iter().flat_map(|byte| [1, 4, 128].map(|bit| (byte, bit))),
        ) {
            let script = Script::new(words).destroy(&[2, 3]);
            script.remove_files(4, &["snapshot"]);
            let mut index = contents(&script.bench, &name(0, "txnindex"));
            index[byte] ^= bit;
            overwrite(&script.bench, &name(0, "txnindex"), &index);
            assert_eq!(count(repair(&script.bench, false), StepKind::Refused), 0);
            assert_eq!(verified(&script.bench).0, [0, 4, 8], "{words}: byte {byte}, bit {bit}");
        }
    }
}

#[test]
fn a_transaction_that_is_aborted_in_a_second_hole_stays_aborted() {
    let script = Script::new("d1 x d1 a1 d1 c1").destroy(&[1, 3]);
    assert_eq!(script.repair(StepKind::Refused), []);
    assert_eq!(verified(&script.bench).0, [4]);
}

#[test]
fn compaction_does_not_explain_a_truncated_segment() {
    let script = Script::new("x d1 a1 x x | d1 c1");
    script.truncate(2, 0);
    remove(&script.bench, &name(5, "snapshot"));
    script.checkpoint(CLEANER_OFFSETS, 5);
    assert_eq!(script.repair(StepKind::Lost), [Some((2, 4))]);
    assert_eq!(verified(&script.bench), (vec![0, 5], 7));
}

#[test]
fn other_damage_does_not_hide_a_marker_lost_in_a_gap() {
    let script = Script::new("x | d1 x x | x a1 | d1 c1 x");
    script.damage(2, |bytes| bytes[90] ^= 1);
    script.remove_files(4, &SEGMENT);
    script.checkpoint(CLEANER_OFFSETS, 6);
    assert_eq!(script.repair(StepKind::Aborted), [Some((1, 6))]);
    assert_eq!(committed(&script.bench).0, [0, 3, 8]);
}

#[test]
fn a_transaction_across_the_log_start_is_checked() {
    let script = Script::new("d1 d1 a1 x | x");
    script.checkpoint(LOG_STARTS, 1);
    assert!(repair(&script.bench, false).unwrap().steps().is_empty());
    remove(&script.bench, &name(0, "txnindex"));
    assert_eq!(script.repair(StepKind::Rebuild), [None]);
    assert_eq!(verified(&script.bench).0, [3, 4]);
}

#[test]
fn a_transaction_that_compaction_removed_is_not_reopened() {
    let script = Script::new("d1 | d1 a1 x x x | x");
    script.damage(4, |bytes| bytes[90] ^= 1);
    script.compact(1, 2);
    script.remove_files(0, &SEGMENT);
    script.remove_files(1, &SEGMENT[1..]);
    assert_eq!(script.repair(StepKind::Advice), []);
    assert_eq!(verified(&script.bench).0, [3, 5, 6]);
}

#[test]
fn a_commit_marker_after_a_compaction_gap_is_restored() {
    for byte in [7, 30] {
        let script = Script::new("d1 x c1 x x | x");
        script.damage(2, |bytes| bytes[byte] ^= 16);
        script.compact(1, 1);
        assert_eq!(script.repair(StepKind::Aborted), []);
        assert_eq!(verified(&script.bench).0, [0, 3, 4, 5]);
    }
}

#[test]
fn a_truncated_segment_before_a_missing_one_is_filled_too() {
    let script = Script::new("x x x | x x | x");
    script.truncate(1, 0);
    script.remove_files(3, &["log"]);
    script.checkpoint(CLEANER_OFFSETS, 1);
    assert_eq!(script.repair(StepKind::Lost), [Some((1, 2)), Some((3, 4))]);
    assert_eq!(verified(&script.bench), (vec![0, 5], 6));
}

#[test]
fn zeros_that_reach_a_base_offset_move_no_batch_to_the_start() {
    for (words, zeroed, expected) in
        [("x x x x", 1, &[2, 3][..]), ("x x x x", 2, &[3]), ("x x | x", 1, &[2]), ("x x", 1, &[])]
    {
        let script = Script::new(words);
        let (file, batch) = &script.places[zeroed];
        let mut bytes = contents(&script.bench, file);
        bytes[30..batch.start + 8].fill(0);
        overwrite(&script.bench, file, &bytes);

        assert_eq!(count(repair(&script.bench, false), StepKind::Refused), 0, "{words}");
        assert_eq!(verified(&script.bench).0, expected, "{words}, up to offset {zeroed}");
    }
}
