//! The damaged frames that a reader has passed, and their effect on each partition.
//!
//! A reader fails with `ReplayNeeded` if the journal is damaged, or if the partition has a pending file or lacks earlier records. Without
//! a writer, it checks the whole journal first. Only on Linux can it find out whether there is a writer. With one, these rules apply:
//!
//! | The damaged frame | The reader |
//! |---|---|
//! | Has only records of other partitions | Continues |
//! | Has the reader's next record, or a deletion | Fails with `ReplayNeeded` |
//! | Is so new that the writer may still be writing it | Waits there |
//! | Is too damaged to show its contents | Fails at the end of its log. Before that, it can return records that the frame deleted |

use std::collections::HashMap;

use kseg_format::{Offset, Uuid};
use kseg_journal::Location;

use crate::files::chunk::{Chunk, ChunkKind};

/// The changes to one partition that damaged frames hide.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hidden {
    /// The offset after the hidden records, or 0.
    pub(crate) end: Offset,
    /// The offset of the latest hidden deletion, or 0.
    pub(crate) deleted_before: Offset,
    /// The first frame that can have such a change.
    pub(crate) frame: Option<Location>,
}

#[derive(Debug, Default)]
pub(crate) struct DamagedFrames(Vec<Frame>);

#[derive(Debug)]
struct Frame {
    location: Location,
    /// The probable contents by topic id and partition number, unless they are unknown.
    contents: Option<HashMap<(Uuid, i32), Hidden>>,
}

impl DamagedFrames {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn add_frame(&mut self, location: Location) {
        self.0.push(Frame { location, contents: None });
    }

    /// Adds a lost entry to the latest frame.
    pub(crate) fn add_entry(&mut self, entry: &[u8]) {
        let frame = self.0.last_mut().expect("a lost entry follows its damage");
        for chunk in Chunk::all(entry) {
            let contents = frame.contents.get_or_insert_default();
            let hidden = contents.entry((chunk.topic_id, chunk.partition)).or_default();
            match chunk.kind {
                ChunkKind::Exact | ChunkKind::Tail | ChunkKind::Bare => {
                    hidden.end = hidden.end.max(chunk.offsets.end)
                }
                ChunkKind::Deletion => hidden.deleted_before = hidden.deleted_before.max(chunk.offsets.end),
                ChunkKind::Release | ChunkKind::Topics => {}
            }
        }
    }

    /// Forgets the frames that the journal has freed.
    pub(crate) fn retain(&mut self, holds: impl Fn(Location) -> bool) {
        self.0.retain(|frame| holds(frame.location));
    }

    /// Returns the effect of all frames on a partition. An unknown frame can have any of its records.
    pub(crate) fn hidden(&self, key: (Uuid, i32)) -> Hidden {
        let mut all = Hidden::default();
        for frame in &self.0 {
            let hidden = match &frame.contents {
                Some(contents) => contents.get(&key).copied().unwrap_or_default(),
                None => Hidden { end: Offset::new(i64::MAX), ..Hidden::default() },
            };
            if hidden.end.max(hidden.deleted_before) > Offset::ZERO {
                all.frame.get_or_insert(frame.location);
            }
            all.end = all.end.max(hidden.end);
            all.deleted_before = all.deleted_before.max(hidden.deleted_before);
        }
        all
    }
}
