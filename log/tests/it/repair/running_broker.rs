//! The findings about a broker that is between two steps of its work.

use kseg_log::verify::{Problem, Verifier};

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

#[test]
fn only_the_last_abort_marker_may_lack_its_entry() {
    for (script, is_reported) in [("d1 a1", false), ("d1 a1 x", true), ("d1 a1 |", true)] {
        let Script { bench, .. } = Script::new(script);
        remove(&bench, &name(0, "txnindex"));

        let [stopped, running] = problems(&bench);
        assert_eq!(stopped, [Problem::TxnMissing], "{script}");
        assert_eq!(running, &stopped[..usize::from(is_reported)], "{script}");
    }
}

#[test]
fn only_the_active_segment_may_lack_its_time_index_or_snapshot() {
    for (base, is_reported) in [(2, false), (1, true)] {
        let Script { bench, .. } = Script::new("x | x | x");
        remove(&bench, &name(base, "timeindex"));
        overwrite(&bench, &name(base, "snapshot"), &[]);

        let [stopped, running] = problems(&bench);
        assert_eq!(stopped.len(), 2, "{stopped:?}");
        assert_eq!(running, if is_reported { stopped } else { Vec::new() });
    }
}

#[test]
fn only_an_unexplained_gap_is_ignored_while_the_cleaner_writes() {
    // A marker has a key. A record without one shows that the log was not compacted.
    for (script, is_reported) in [("c1 x | x | x", false), ("x x | x | x", true)] {
        let Script { bench, places } = Script::new(script);
        let (segment, kept) = &places[0];
        overwrite(&bench, segment, &contents(&bench, segment)[kept.clone()]);
        for kind in ["index", "timeindex"] {
            remove(&bench, &name(0, kind));
        }
        let has_gap = || problems(&bench).map(|problems| problems.contains(&Problem::OffsetGap));
        assert_eq!(has_gap(), [true, true], "{script}");

        bench.backend.names().write(&bench.dir.join(name(2, "log.cleaned")), &[], false).unwrap();

        assert_eq!(has_gap(), [true, is_reported], "{script}");
    }
}
