//! Reading all partitions of a topic.

use std::collections::{BTreeMap, VecDeque};

use super::StoredRecord;
use super::cursor::{Cursor, READ_AHEAD_PARTITIONS};

use crate::{Error, Partition, Result, Topic};

impl Topic {
    /// Returns all records that the topic currently holds. See [`read_from`](Self::read_from).
    ///
    /// # Errors
    /// [`Error::Closed`] if the store is closed or the topic was deleted.
    pub fn read_all(&self) -> Result<impl Iterator<Item = Result<(u32, StoredRecord)>> + Send + use<>> {
        self.reader(BTreeMap::new())
    }

    /// Returns the records of all partitions up to their current ends, each with the index of its partition.
    ///
    /// `offsets` holds pairs of a partition index and the offset to start from, such as the result of
    /// [`positions`](Self::positions). Other partitions are read from their start. To resume later, keep each record's
    /// offset plus one.
    ///
    /// The records of one partition are in order. Partitions take turns of at most 256 KiB or one batch. Only one holds
    /// a buffer at a time, except that a read from the disk also starts those of the next 15 partitions. The ends do not
    /// divide a transaction. In other respects, the iterator works like a [`Reader`](crate::Reader).
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if a partition does not exist, and the errors of [`Partition::read_from`].
    pub fn read_from<I: IntoIterator<Item = (u32, u64)>>(
        &self,
        offsets: I,
    ) -> Result<impl Iterator<Item = Result<(u32, StoredRecord)>> + Send + use<I>> {
        self.reader(offsets.into_iter().collect())
    }

    /// Returns the records of each partition from the first whose timestamp is at least `time`.
    ///
    /// # Errors
    ///
    /// The same as [`Partition::read_since`].
    pub fn read_since(
        &self,
        time: std::time::SystemTime,
    ) -> Result<impl Iterator<Item = Result<(u32, StoredRecord)>> + Send + use<>> {
        let find = |partition: &Partition| Ok((partition.index(), partition.read_since(time)?.next_offset()));
        self.reader(self.partitions().iter().map(find).collect::<Result<_>>()?)
    }

    /// Returns the positions saved for the consumer `name`, by partition index. See [`Partition::position`].
    ///
    /// # Errors
    /// The same as [`Partition::position`].
    pub fn positions(&self, name: &str) -> Result<BTreeMap<u32, u64>> {
        let saved = |partition: &Partition| Ok(partition.position(name)?.map(|at| (partition.index(), at)));
        self.partitions().iter().map(saved).filter_map(Result::transpose).collect()
    }

    fn reader(&self, offsets: BTreeMap<u32, u64>) -> Result<TopicReader> {
        let mut turns: VecDeque<_> = self.cursors(&offsets)?.into();
        let set_ends = || {
            for (partition, cursor) in &mut turns {
                cursor.end =
                    Some(partition.queue_of_cursor().log().readable_end(kseg_log::Isolation::Committed));
            }
        };
        self.store.catalog.dir.between_commits(set_ends);
        Ok(TopicReader { turns, in_turn: false })
    }

    /// Returns a cursor for each partition, at its entry in `offsets` or else at its start. Does no I/O.
    pub(crate) fn cursors(&self, offsets: &BTreeMap<u32, u64>) -> Result<Vec<(Partition, Box<Cursor>)>> {
        offsets.keys().try_for_each(|&index| self.partition(index).map(drop))?;
        let open = |partition: Partition| loop {
            let offset = offsets.get(&partition.index()).copied();
            match Cursor::of(&partition, offset.unwrap_or(partition.start_offset()), Some(self.state.id)) {
                // Retention has just moved the start offset.
                Err(Error::OffsetOutOfRange { .. }) if offset.is_none() => {}
                cursor => return Ok((partition, Box::new(cursor?))),
            }
        };
        self.partitions().into_iter().map(open).collect()
    }
}

struct TopicReader {
    /// The partitions that are not finished. The first one has the turn.
    turns: VecDeque<(Partition, Box<Cursor>)>,
    /// Whether the first partition has returned a record in this turn.
    in_turn: bool,
}

impl TopicReader {
    fn read(&mut self) -> Result<Option<(u32, StoredRecord)>> {
        if self.in_turn && self.turns.front_mut().is_some_and(|(_, cursor)| cursor.release_if_exhausted()) {
            self.turns.rotate_left(1);
        }
        loop {
            self.read_ahead();
            let Some((partition, cursor)) = self.turns.front_mut() else { return Ok(None) };

            self.in_turn = cursor.advance()?;
            if self.in_turn {
                return Ok(cursor.take_owned()?.map(|record| (partition.index(), record)));
            }
            self.turns.pop_front();
        }
    }

    /// If the first partition has to wait for the device, starts the reads of the next ones too.
    fn read_ahead(&mut self) {
        let has_others = self.turns.len() > 1;
        let mut cursors = self.turns.iter_mut().map(|(_, cursor)| cursor);

        if has_others && cursors.next().is_some_and(|first| !first.buffer.has_record() && first.start_fill())
        {
            for cursor in cursors.take(READ_AHEAD_PARTITIONS) {
                cursor.start_fill();
            }
        }
    }
}

impl Iterator for TopicReader {
    type Item = Result<(u32, StoredRecord)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().inspect_err(|_| self.turns.clear()).transpose()
    }
}
