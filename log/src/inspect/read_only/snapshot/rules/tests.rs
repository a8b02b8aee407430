use std::path::Path;

use kseg_format::metadata_files::CleanShutdown;
use kseg_io_backends::{Backend, Call, Faulty, MemoryBackend};

use super::*;
use crate::files::manifest::{Condition, CopyManifest, Manifest};
use crate::kafka::config::LogConfig;
use crate::own_files::{MANIFEST, TOPIC_CHANGES, TOPICS};

const ID: &str = "Vb0Tcq3IRd2gqDXp4Fh9zA";
const MARKER: &str = CleanShutdown::FILE_NAME;

/// A file's name and its new contents. `None` removes it, and a name that ends with a slash is a folder.
type Edit<'a> = (&'a str, Option<&'a [u8]>);

/// Returns the snapshot of a closed store with the partition `t-0`, after `edits`.
fn snapshot(edits: &[Edit<'_>]) -> DirSnapshot {
    let backend = store(edits);
    DirSnapshot::read(&backend, Path::new("/")).unwrap().infer_if_store(&backend).unwrap()
}

fn store(edits: &[Edit<'_>]) -> MemoryBackend {
    let topics = format!(r#"{{"version":1,"topics":{{"t":{{"id":"{ID}","partitions":1,"config":{{}}}}}}}}"#);
    let mut manifest = CopyManifest::new(&Manifest::default());
    manifest.add(&TopicPartition::new("t", 0), Offset::ZERO..Offset::new(5), &[(Offset::ZERO, 100)], &[]);
    let topics = Topics::parse(topics.as_bytes(), Path::new(TOPICS), &LogConfig::default()).unwrap();
    let closed = manifest.finish(topics).unwrap();

    let mut files = BTreeMap::from([("t-0/", Some(&[][..]))]);
    files.extend(closed.iter().map(|(name, bytes)| (*name, Some(&bytes[..]))));
    files.extend(edits.iter().copied());

    let backend = MemoryBackend::new();
    for (name, bytes) in files.into_iter().filter_map(|(name, bytes)| Some((name, bytes?))) {
        match name.strip_suffix('/') {
            Some(folder) => backend.names().create_dir_all(folder.as_ref()).unwrap(),
            None => backend.names().write(name.as_ref(), bytes, false).unwrap(),
        }
    }
    backend
}

#[test]
fn a_manifest_that_is_outdated_during_its_read_is_not_damaged() {
    let disk = Arc::new(store(&[]));
    let [current, outdated] = [MANIFEST, OUTDATED_MANIFEST].map(|name| Path::new("/").join(name));
    let reader = Faulty::with_rule(disk.clone(), move |call, path, _| {
        if call == Call::ReadFile && path == current {
            disk.names().rename(&current, &outdated).unwrap();
        }
        None
    });

    let snapshot = DirSnapshot::read(&reader, Path::new("/")).unwrap();

    assert_eq!((snapshot.manifest_damage(), snapshot.stored.condition == Condition::Cleared), (None, true));
}

#[test]
fn the_other_files_decide_which_claims_apply() {
    use DirState::{Closed, CopyOverOpen, Open};

    let topics = snapshot(&[]).valid_topics().unwrap().clone();
    let newer = topics.to_bytes(Path::new(""), Some(2)).unwrap();
    let deletion = r#"["t",null,{},2]"#;
    let changes = format!("{:08x} {deletion}\n", crc32c::crc32c(deletion.as_bytes()));
    let changes: Edit<'_> = (TOPIC_CHANGES, Some(changes.as_bytes()));
    let point: Edit<'_> = (RECOVERY_POINTS, Some(b"0\n1\nt 0 3\n"));
    let watermarks: Edit<'_> = (HIGH_WATERMARKS, Some(b"0\n0\n"));
    let old_marker: Edit<'_> = (MARKER, Some(br#"{"version":0,"brokerEpoch":-1,"ksegManifest":1}"#));

    // The edits, then the state, whether the manifest is damaged, and the durable end.
    let cases: [(&[Edit<'_>], _, _, _); 9] = [
        (&[point], Closed, false, Some(5)),
        (&[changes], CopyOverOpen, false, Some(5)),
        (&[old_marker, watermarks, point], Closed, false, Some(5)),
        (&[(TOPICS, Some(&newer)), point], Open, true, Some(3)),
        (&[watermarks, point], Open, false, Some(3)),
        (&[(MARKER, Some(b"")), watermarks, point], Closed, false, Some(3)),
        (&[(MANIFEST, None), point], Open, true, Some(3)),
        (&[(MANIFEST, Some(b"text"))], Open, true, None),
        (&[("meta.properties", Some(b"")), point], Open, false, None),
    ];
    for (edits, state, is_damaged, end) in cases {
        let found = snapshot(edits);
        let found_end = found.durable_end(&TopicPartition::new("t", 0)).map(Offset::get);
        assert_eq!(
            (found.state, found.manifest_damage().is_some(), found_end),
            (state, is_damaged, end),
            "{edits:?}"
        );
    }
}

#[test]
fn a_deletion_marker_wins_over_the_folder_and_the_manifest() {
    let own = deletion_marker::name("t", ID.parse().unwrap());
    let earlier = deletion_marker::name("t", Uuid::from_bytes([7; 16]));

    let cases: [(&[Edit<'_>], _); 5] = [
        (&[], FolderState::Present),
        (&[("t-0/", None)], FolderState::Lost),
        (&[(&own, Some(b""))], FolderState::Deleted),
        (&[(&own, Some(b"")), ("t-0/", None)], FolderState::Deleted),
        (&[(&earlier, Some(b""))], FolderState::Present),
    ];
    let closed = store(&[]).names().read(MANIFEST.as_ref(), u64::MAX).unwrap().unwrap();
    let crashed: Edit<'_> = (MANIFEST, closed.split_last().map(|(_, start)| start));
    for (edits, state) in cases {
        let states: Vec<_> = snapshot(&[edits, &[crashed]].concat())
            .folders()
            .unwrap()
            .iter()
            .map(|folder| folder.state)
            .collect();
        assert_eq!(states, [state], "{edits:?}");
    }
}

/// Returns a claim to the offsets 10 to 29, in segments of 100 bytes at 10 and 20.
fn claim() -> PartitionClaim {
    PartitionClaim::of_files(Offset::new(10)..Offset::new(30), &[10, 20].map(|base| (Offset::new(base), 100)))
}

#[test]
fn the_manifest_decides_the_log_start_unless_the_epochs_confirm_a_trim() {
    // The start of an accepted loss, the checkpoint, the first epoch, and the result.
    for (loss, checkpointed, epoch, start) in
        [(None, 0, 0, 10), (Some(5), 0, 0, 0), (Some(10), 0, 0, 10), (None, 25, 10, 10), (None, 25, 25, 25)]
    {
        let losses = Vec::from_iter(loss.map(|start| Offset::new(start)..Offset::new(start + 5)));
        let found =
            log_start(Some(&claim()), &losses, Offset::new(checkpointed), || Ok(Some(Offset::new(epoch))));
        assert_eq!(found.unwrap().get(), start);
    }
}
