//! The place of the empty batches that replace lost records.

use kseg_format::Batches;
use kseg_repair::StepKind;

use super::{Script, count, repair, verified};
use crate::support::{Bench, contents, name, overwrite, remove};

/// Returns the base offset of each segment, and the number of records in each of its batches.
fn layout(bench: &Bench) -> Vec<(i64, Vec<i32>)> {
    let mut segments = Vec::new();
    for entry in bench.backend.names().list(&bench.dir).unwrap() {
        let file = entry.name.to_str().unwrap();
        let Some(base) = file.strip_suffix(".log") else { continue };

        let bytes = contents(bench, file);
        let counts = Batches::new(&bytes).map(|batch| batch.unwrap().records_count().unwrap());
        segments.push((base.parse().unwrap(), counts.collect()));
    }
    segments.sort();
    segments
}

#[test]
fn empty_batches_start_the_next_segment_after_any_power_loss() {
    let script = Script::new("x x | x x | d1 a1 x | x x").destroy(&[1, 6]);
    remove(&script.bench, &name(2, "log"));

    script.crash_everywhere(
        8,
        |bench| repair(bench, false),
        |bench| {
            assert_eq!(count(repair(bench, false), StepKind::Refused), 0);
            assert_eq!(layout(bench), [(0, vec![1]), (1, vec![0, 0, 1, 1]), (6, vec![0, 1, 1])]);
            assert_eq!(verified(bench), (vec![0, 7, 8], 9));
        },
    );
}

#[test]
fn the_moved_snapshot_keeps_the_sequence_of_a_lost_batch() {
    let script = Script::new("d1 d1 | c1 x").destroy(&[1]);

    assert_eq!(count(repair(&script.bench, false), StepKind::Lost), 1);

    let entries =
        kseg_format::producer_snapshot::decode_snapshot(&contents(&script.bench, &name(1, "snapshot")))
            .unwrap();
    assert_eq!(entries[0].last_batch.unwrap().last_sequence.unwrap().get(), 1);
    assert_eq!(verified(&script.bench), (vec![0, 3], 4));
}

#[test]
fn the_plan_warns_if_no_record_follows_the_empty_batches() {
    for (words, warns) in [("x x", true), ("x x |", true), ("x x | x", false), ("x x x", false)] {
        let script = Script::new(words).destroy(&[1]);

        let plan = repair(&script.bench, false).unwrap();

        let has_warning = plan.steps().iter().any(|step| step.message.ends_with("offset of its group to 2"));
        assert_eq!(has_warning, warns, "{words}");
    }
}

#[test]
fn a_segment_can_be_restored_after_its_repair() {
    let script = Script::new("x x | d1 a1 x | x");
    let backup = contents(&script.bench, &name(0, "log"));
    let script = script.destroy(&[1]);
    assert_eq!(count(repair(&script.bench, false), StepKind::Lost), 1);
    overwrite(&script.bench, &name(0, "log"), &backup);

    script.crash_everywhere(
        8,
        |bench| repair(bench, false),
        |bench| {
            for _ in 0..2 {
                assert_eq!(count(repair(bench, false), StepKind::Refused), 0);
            }
            assert_eq!(verified(bench), (vec![0, 1, 4, 5], 6));
        },
    );
}
