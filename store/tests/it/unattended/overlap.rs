//! Plain copies that have caught a compaction.

use kseg_repair::internal::unattended::{Accept, repair_store};
use kseg_repair::{StepKind, Verifier};

use super::*;

const MANIFEST: &str = "/data/kseg-manifest";

fn write_and_compact(store: &Store) {
    let jobs = first(store, "jobs");
    for offset in (jobs.end_offset()..).take(120) {
        let key = if offset % 10 == 0 { offset } else { 1 };
        drop(jobs.append(Record::new([7; 10_000]).key(key.to_string())).unwrap());
    }
    store.flush_to_segments().unwrap();
    store.run_maintenance().unwrap();
}

#[test]
fn a_copy_with_a_merged_segment_and_its_input_opens_whole() {
    let disk = Arc::new(crate::sweep::simulated_disk());
    let read = |path: &Path| disk.names().read(path, u64::MAX).unwrap();
    let store = open(&disk);
    store.topic_with("jobs", TopicConfig::new().segment_bytes(1 << 20).compacted(true)).unwrap();
    (0..2).for_each(|_| write_and_compact(&store));

    let input = files(&*disk, "/data/jobs-0", ".log").remove(1).0;
    let early = [&*input, MANIFEST.as_ref()].map(|path| (path, read(path).unwrap()));
    (0..3).for_each(|_| write_and_compact(&store));
    assert!(read(&input).is_none());
    let expected = offsets(&first(&store, "jobs"));

    for mode in ["open", "self_repair", "repair"] {
        // An older manifest needs a repair, which a plain open starts only on a disk with inode numbers.
        for count in 1..=if mode == "open" { 1 } else { 2 } {
            println!("{mode} with {count} early files");
            let copy = killed(&disk);
            early[..count].iter().for_each(|(path, bytes)| copy.names().replace(path, bytes).unwrap());
            if mode == "repair" {
                let mut steps = Vec::new();
                repair_store(copy.clone(), ROOT.as_ref(), Accept::All, &mut steps).unwrap();
                assert!(steps.iter().all(|step| step.kind != StepKind::Refused), "{steps:?}");
            }

            let store = builder(copy.clone()).self_repair(mode == "self_repair").open(ROOT).unwrap();
            assert_eq!(offsets(&first(&store, "jobs")), expected);
            // An older manifest also claims records that the compaction has removed.
            assert!(lost_offsets(&store).iter().all(|offset| count == 2 && !expected.contains(offset)));
            store.close().unwrap();

            let report = Verifier::new(&*copy).directory(ROOT.as_ref()).unwrap();
            assert!(report.is_healthy(), "{:?}", report.findings);
        }
    }
}

#[test]
fn a_raised_base_offset_is_not_taken_for_a_merge() {
    for has_manifest in [true, false] {
        let disk = closed_store(rolling().compacted(true), |_| {});
        let segments = files(&*disk, "/data/jobs-0", ".log");
        let next: usize = segments[1].0.file_stem().unwrap().to_str().unwrap().parse().unwrap();
        edit(&*disk, FIRST_SEGMENT, next - 1, |bytes| bytes[7] += 2);
        if !has_manifest {
            disk.names().remove(MANIFEST.as_ref()).unwrap();
        }

        assert_eq!(offsets(&first(&open_repairing(&disk), "jobs")), all_but(0..0));
    }
}
