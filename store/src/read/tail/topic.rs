//! Following all partitions of a topic from async code.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures_core::{FusedStream, Stream};

use super::RecordStream;
use crate::read::reader::cursor::{Cursor, READ_AHEAD_PARTITIONS};
use crate::sync::{Mutex, block_on};
use crate::{Partition, Result, StoredRecord, Topic};

/// The most turns between two returns to the executor. Cached records are always ready.
const TURNS_MAX: usize = 16;

impl Topic {
    /// Returns a stream of the records of all partitions, including future ones, each with the index of its partition.
    ///
    /// See [`read_from`](Self::read_from) for `offsets`, the order and the memory use. Neither this call nor polling
    /// waits for the disk. Like a [`RecordStream`], the stream is cancel-safe, and ends after an error or after the
    /// last record of a closed store.
    ///
    /// ```
    /// # use futures::StreamExt;
    /// # use kseg_store::{Record, Store};
    /// # fn main() -> kseg_store::Result<()> { futures::executor::block_on(async {
    /// # let store = Store::builder().backend("memory").open_async("data").await?;
    /// let topic = store.topic_async("orders").await?;
    /// # topic.append_async(Record::new("2 coffees")).await?.await?;
    /// let mut orders = topic.stream_from(topic.positions("billing")?)?;
    /// while let Some(order) = orders.next().await {
    ///     let (index, order) = order?;
    ///     topic.partition(index)?.save_position_async("billing", order.offset() + 1).await?;
    /// #   store.close_async().await?;
    /// }
    /// # Ok(()) })}
    /// ```
    ///
    /// # Errors
    /// The same as [`read_from`](Self::read_from).
    pub fn stream_from<I: IntoIterator<Item = (u32, u64)>>(
        &self,
        offsets: I,
    ) -> Result<impl FusedStream<Item = Result<(u32, StoredRecord)>> + Send + Unpin + use<I>> {
        let cursors = self.cursors(&offsets.into_iter().collect())?;
        Ok(TopicStream::new(cursors))
    }

    /// Works like [`stream_from`](Self::stream_from), as an iterator that blocks until the next record is acknowledged.
    ///
    /// # Errors
    ///
    /// The same as [`stream_from`](Self::stream_from).
    pub fn tail_from<I: IntoIterator<Item = (u32, u64)>>(
        &self,
        offsets: I,
    ) -> Result<impl Iterator<Item = Result<(u32, StoredRecord)>> + Send + use<I>> {
        let mut stream = self.stream_from(offsets)?;
        Ok(std::iter::from_fn(move || block_on(poll_fn(|context| Pin::new(&mut stream).poll_next(context)))))
    }
}

pub(crate) struct TopicStream {
    members: Vec<Member>,
    ready: Arc<Mutex<Ready>>,
    /// The only member that may hold a buffer. The next ones may have started their reads.
    turn: Option<usize>,
    /// Whether that member has returned a record in this turn.
    served: bool,
    /// The number of turns that can start before the stream yields to other tasks.
    turns_left: usize,
    /// The number of members that have not ended.
    live: usize,
    /// The offsets after the gaps at which partitions have waited for their next record.
    pub(crate) passed_gaps: BTreeMap<u32, u64>,
    /// The partition whose error has ended the stream.
    pub(crate) failed: Option<u32>,
}

struct Member {
    index: u32,
    stream: RecordStream,
    waker: Waker,
}

/// The members that wait for a turn. Idle members are not polled.
struct Ready {
    slots: VecDeque<usize>,
    /// Whether each member is in `slots`.
    listed: Vec<bool>,
    task: Option<Waker>,
}

impl Ready {
    fn push(&mut self, slot: usize) {
        if !mem::replace(&mut self.listed[slot], true) {
            self.slots.push_back(slot);
        }
    }

    fn pop(&mut self) -> Option<usize> {
        self.slots.pop_front().inspect(|&slot| self.listed[slot] = false)
    }
}

struct SlotWaker {
    ready: Arc<Mutex<Ready>>,
    slot: usize,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        let mut ready = self.ready.lock();
        ready.push(self.slot);
        let task = ready.task.clone();
        drop(ready);
        task.into_iter().for_each(Waker::wake);
    }
}

impl TopicStream {
    pub(crate) fn new(cursors: Vec<(Partition, Box<Cursor>)>) -> TopicStream {
        let count = cursors.len();
        let ready = Ready { slots: (0..count).collect(), listed: vec![true; count], task: None };
        let ready = Arc::new(Mutex::new(ready));
        let members = cursors.into_iter().enumerate().map(|(slot, (partition, cursor))| Member {
            index: partition.index(),
            stream: RecordStream::new(partition, cursor),
            waker: Arc::new(SlotWaker { ready: ready.clone(), slot }).into(),
        });
        TopicStream {
            members: members.collect(),
            ready,
            turn: None,
            served: false,
            turns_left: TURNS_MAX,
            live: count,
            passed_gaps: BTreeMap::new(),
            failed: None,
        }
    }

    /// Returns whether the stream waits for an append, and not for a read or for its next poll.
    pub(crate) fn is_idle(&self) -> bool {
        self.turn.is_none() && self.ready.lock().slots.is_empty()
    }

    /// Returns whether the member that has the turn has another record in its buffer.
    #[inline(always)]
    pub(crate) fn has_buffered(&mut self) -> bool {
        self.turn.is_some_and(|slot| self.members[slot].stream.has_buffered())
    }

    /// Returns the next record if it is in that buffer. Leaves errors to the next poll.
    #[inline(always)]
    pub(crate) fn next_buffered(&mut self) -> Option<(u32, StoredRecord)> {
        let Member { index, stream, .. } = &mut self.members[self.turn?];
        if !stream.has_buffered() {
            return None;
        }

        let record = stream.take_buffered().ok()??;
        self.served = true;
        Some((*index, record))
    }

    /// Gives the turn to the next member that is ready. If it has to wait for the device, starts later members' reads too.
    fn begin_turn(&mut self) {
        self.turn = self.ready.lock().pop();
        let Some(slot) = self.turn else { return };
        self.turns_left -= 1;

        let stream = &mut self.members[slot].stream;
        stream.allow_fill();
        if stream.start_fill() {
            let later: Vec<_> = self.ready.lock().slots.iter().take(READ_AHEAD_PARTITIONS).copied().collect();
            for slot in later {
                self.members[slot].stream.start_fill();
            }
        }
    }

    /// Moves the member that has the turn behind all others that are ready.
    fn end_turn(&mut self, slot: usize) {
        let mut ready = self.ready.lock();
        // The end of its load has listed the member.
        if let Some(at) = ready.slots.iter().rposition(|&other| other == slot).filter(|_| ready.listed[slot])
        {
            ready.slots.remove(at);
            ready.listed[slot] = false;
        }
        ready.push(slot);
        (self.turn, self.served) = (None, false);
    }
}

impl Stream for TopicStream {
    type Item = Result<(u32, StoredRecord)>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if let Some(delivery) = this.next_buffered() {
            return Poll::Ready(Some(Ok(delivery)));
        }

        if let Some(slot) = this.turn.filter(|_| this.served)
            && this.members[slot].stream.release_if_exhausted()
        {
            this.end_turn(slot);
        }
        let mut registered = false;
        while this.live > 0 {
            if this.turn.is_none() {
                if this.turns_left == 0 {
                    this.turns_left = TURNS_MAX;
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                this.begin_turn();
            }
            if let Some(slot) = this.turn {
                let Member { index, stream, waker } = &mut this.members[slot];
                let had_ended = stream.is_terminated();
                match Pin::new(&mut *stream).poll_next(&mut Context::from_waker(waker)) {
                    Poll::Ready(Some(Ok(record))) => {
                        this.served = true;
                        return Poll::Ready(Some(Ok((*index, record))));
                    }
                    Poll::Ready(Some(Err(error))) => {
                        this.failed = Some(*index);
                        (this.members, this.turn, this.live) = (Vec::new(), None, 0);
                        return Poll::Ready(Some(Err(error)));
                    }
                    Poll::Pending if stream.is_loading() => this.served = false,
                    idle => {
                        this.passed_gaps.extend(stream.after_gap().map(|offset| (*index, offset)));
                        this.live -= usize::from(idle.is_ready() && !had_ended);
                        stream.release_if_exhausted();
                        (this.turn, this.served) = (None, false);
                        continue;
                    }
                }
            }
            if mem::replace(&mut registered, true) {
                this.turns_left = TURNS_MAX;
                return Poll::Pending;
            }
            // Check once more afterwards, because a member may have woken the previous task.
            let task = context.waker().clone();
            let _replaced = this.ready.lock().task.replace(task);
        }
        Poll::Ready(None)
    }
}

impl FusedStream for TopicStream {
    fn is_terminated(&self) -> bool {
        self.live == 0
    }
}
