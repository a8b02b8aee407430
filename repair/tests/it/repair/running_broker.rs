//! The findings about a broker that is between two steps of its work.

use kseg_repair::{Problem, Verifier};

use super::Script;
use crate::support::{Bench, contents, name, overwrite, remove};

/// Returns the problems of a partition without a writer, and with one.
fn problems(bench: &Bench) -> [Vec<Problem>; 2] {
    let verify = || {
        let report = Verifier::new(&*bench.backend).partition(&bench.dir).unwrap();
        Vec::from_iter(report.findings.iter().map(|finding| finding.problem))
    };

    let stopped = verify();
    let _lock = bench.backend.names().lock(&bench.dir.with_file_name(".lock")).unwrap();
    [stopped, verify()]
}

fn set_high_watermark(bench: &Bench, offset: i64) {
    let path = bench.dir.with_file_name("replication-offset-checkpoint");
    bench.backend.names().write(&path, format!("0\n1\nt 0 {offset}\n").as_bytes(), true).unwrap();
}

#[test]
fn only_the_abort_marker_of_an_unfinished_append_may_lack_its_entry() {
    for (script, high_watermark, is_reported) in
        [("d1 a1", 1, false), ("d1 a1 x", 1, false), ("d1 a1", 2, true), ("d1 a1 |", 1, true)]
    {
        let Script { bench, .. } = Script::new(script);
        set_high_watermark(&bench, high_watermark);
        remove(&bench, &name(0, "txnindex"));

        let [stopped, running] = problems(&bench);
        assert_eq!(stopped, [Problem::TxnMissing], "{script}");
        assert_eq!(running, &stopped[..usize::from(is_reported)], "{script}, {high_watermark}");
    }
}

#[test]
fn only_a_new_segment_may_lack_its_time_index_or_snapshot() {
    for (base, high_watermark, reported) in [(2, 2, 0), (2, 3, 1), (1, 1, 2)] {
        let Script { bench, .. } = Script::new("x | x | x");
        set_high_watermark(&bench, high_watermark);
        remove(&bench, &name(base, "timeindex"));
        overwrite(&bench, &name(base, "snapshot"), &[]);

        assert_eq!(
            problems(&bench).map(|problems| problems.len()),
            [2, reported],
            "{base}, {high_watermark}"
        );
    }
}

#[test]
fn only_an_unexplained_gap_before_the_cleaners_file_is_ignored() {
    // A marker has a key. A record without one shows that the log was not compacted.
    for (script, cleaned, is_reported) in
        [("c1 x | x | x", 2, false), ("c1 x | x | x", 0, true), ("x x | x | x", 2, true)]
    {
        let Script { bench, places } = Script::new(script);
        let (segment, kept) = &places[0];
        overwrite(&bench, segment, &contents(&bench, segment)[kept.clone()]);
        for kind in ["index", "timeindex"] {
            remove(&bench, &name(0, kind));
        }
        bench.backend.names().write(&bench.dir.join(name(cleaned, "log.cleaned")), &[], false).unwrap();

        let has_gap = problems(&bench).map(|problems| problems.contains(&Problem::OffsetGap));
        assert_eq!(has_gap, [true, is_reported], "{script}, {cleaned}");
    }
}
