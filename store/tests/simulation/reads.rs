//! Every way to read an open store.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::{Stream, StreamExt};
use kseg_store::{Error, Partition, Result, Store, StoredRecord};

use crate::calls::{Called, Caller, Halt, Handle, either};
use crate::oracle::{Demand, PartitionView, StoreView, Tick, TopicView};
use crate::plan::{Choose, Config};
use crate::run::require;

/// Reads a whole partition. Returns the first error. Without a resume offset, the view ends there.
fn view_partition(partition: &Partition) -> (PartitionView, Result<()>) {
    let mut view = PartitionView { end: partition.end_offset(), ..PartitionView::default() };

    let read = loop {
        view.records.clear();
        let reader = partition.read_all();
        match reader.and_then(|mut reader| {
            reader.try_for_each(|record| record.map(|record| view.records.push(record)))
        }) {
            // A deletion has overtaken the reader.
            Err(Error::OffsetOutOfRange { offset, .. }) if offset < partition.start_offset() => {}
            read => break read,
        }
    };
    let mut rest = read.clone();
    while let Some(offset) = rest
        .as_ref()
        .err()
        .filter(|error| error.kind() == kseg_store::ErrorKind::Corrupt)
        .and_then(Error::resume_offset)
    {
        view.skipped.push(view.records.last().map_or(0, |last| last.offset() + 1)..offset);
        rest = partition.read_from(offset).and_then(|mut reader| {
            reader.try_for_each(|record| record.map(|record| view.records.push(record)))
        });
    }

    view.covered.end =
        if rest.is_ok() { view.end } else { view.records.last().map_or(0, StoredRecord::offset) };
    view.start = partition.start_offset();

    let positions = partition.positions().map(|positions| view.positions = Some(positions));
    (view, read.and(positions))
}

/// Reads all that a store can return, and collects the errors of the rest.
pub(crate) fn view_store(store: &Store, config: &Config) -> (StoreView, Vec<(&'static str, Error)>) {
    let mut view = StoreView { names: store.topics(), ..StoreView::default() };
    let mut errors = Vec::new();

    for &plan in config.topics.iter().filter(|plan| view.names.iter().any(|name| name == plan.name)) {
        let Ok(topic) = store.topic(plan.name).map_err(|error| errors.push((plan.name, error))) else {
            continue;
        };

        let mut partitions = Vec::new();
        for (partition, read) in topic.partitions().iter().map(view_partition) {
            partitions.push(partition);
            errors.extend(read.err().map(|error| (plan.name, error)));
        }
        view.topics.push(TopicView {
            plan,
            id: topic.id(),
            durability: topic.durability(),
            config: topic.kafka_config(),
            partitions,
        });
    }
    view.losses = store.losses();
    (view, errors)
}

#[derive(Clone, Copy, Debug)]
enum Method {
    Forward,
    Backward,
    Get,
    Since,
    Tail,
    Stream,
    Topic,
    TopicStream,
    Stats,
}

impl Caller {
    pub(crate) fn read_whole(&mut self, handle: &Handle) -> Called<Vec<StoredRecord>> {
        let since = self.tick();
        let (view, read) = view_partition(&handle.partition);
        self.run.note(format_args!(
            "read {} records of {} in {}..{}",
            view.records.len(),
            handle.place,
            view.start,
            view.end
        ));

        read?;
        self.check_view(handle, &view, since);
        Ok(view.records)
    }

    fn check_view(&self, Handle { place, .. }: &Handle, view: &PartitionView, since: Tick) {
        self.run.report_losses(&self.program.store);
        self.run.judge(|oracle| {
            let demand = if oracle.may_be_deleted(*place) { Demand::Nothing } else { Demand::Acknowledged };
            oracle.check_partition(*place, view, since, demand)?;
            oracle.saw_end(*place, view.records.last().map_or(0, |record| record.offset() + 1));
            Ok(())
        });
    }

    pub(crate) fn read(&mut self, handle: &Handle) -> Called {
        use Method::{Backward, Forward, Get, Since, Stats, Stream, Tail, Topic, TopicStream};

        let since = self.tick();
        let (start, end) = (handle.partition.start_offset(), handle.partition.end_offset());
        let offset = self.rng.u64(start.min(end)..=end);
        let method = self.rng.pick(&[Forward, Backward, Get, Since, Tail, Stream, Topic, TopicStream, Stats]);
        self.run.note(format_args!("read {} at {offset} with {method:?}", handle.place));

        let mut view = PartitionView { end, covered: offset..end, ..PartitionView::default() };
        match self.read_with(method, handle, offset, &mut view) {
            Err(Halt::Failed(Error::OffsetOutOfRange { offset, resume_from, .. }))
                if offset < resume_from =>
            {
                view.covered = 0..0;
            }
            read => read?,
        }
        view.start = handle.partition.start_offset();
        self.check_view(handle, &view, since);
        Ok(())
    }

    fn read_with(
        &mut self,
        method: Method,
        handle: &Handle,
        offset: u64,
        view: &mut PartitionView,
    ) -> Called {
        let Handle { place, topic, partition, .. } = handle;
        let own = |item: Result<(u32, StoredRecord)>| {
            item.map(|(index, record)| (index == place.index).then_some(record)).transpose()
        };

        match method {
            Method::Forward => view.records = partition.read_from(offset)?.collect::<Result<_>>()?,
            Method::Backward => {
                view.covered = 0..offset;
                view.records = partition.read_backward(offset)?.collect::<Result<_>>()?;
                view.records.reverse();
            }
            Method::Get => {
                view.covered = offset..view.end.min(offset + 1);
                view.records.extend(either!(self, partition.get(offset), partition.get_async(offset))?);
            }
            Method::Since => {
                let Some(time) = partition.get_with(offset, |record| record.timestamp())? else {
                    view.covered = 0..0;
                    return Ok(());
                };
                view.records = partition.read_since(time)?.collect::<Result<_>>()?;
                // Without that record, the search can rightly end at a later one.
                if partition.get(offset)?.is_none() {
                    view.covered = 0..0;
                }
            }
            Method::Tail => {
                let mut tail = partition.tail_from(offset)?;
                while let Some(record) = tail.next_timeout(Duration::from_millis(self.rng.scaled(6)))? {
                    view.records.push(record);
                }
            }
            Method::Stream => self.follow(partition.stream_from(offset)?, handle, view)?,
            Method::Topic => {
                view.records =
                    topic.read_from([(place.index, offset)])?.filter_map(own).collect::<Result<_>>()?;
            }
            Method::TopicStream => {
                let stream = topic.stream_from([(place.index, offset)])?;
                self.follow(stream.filter_map(|item| std::future::ready(own(item))), handle, view)?;
            }
            Method::Stats => {
                view.covered = 0..0;
                self.check_stats(handle);
            }
        }
        Ok(())
    }

    /// Reads a stream up to the end of the view. A cancelled poll must lose no record.
    fn follow(
        &mut self,
        stream: impl Stream<Item = Result<StoredRecord>>,
        handle: &Handle,
        view: &mut PartitionView,
    ) -> Called {
        // The stream would wait for ever for last records that are lost, or are tombstones and expire.
        let last = handle.partition.get(view.end.saturating_sub(1))?;
        if self.run.is_damaged_in(handle.plan.name) || last.is_none_or(|record| record.value().is_none()) {
            view.covered = 0..0;
        }

        let mut stream = std::pin::pin!(stream);
        let run = Arc::clone(&self.run);
        let mut next = view.covered.start;
        while next < view.covered.end {
            let item = poll_fn(|context| match stream.poll_next_unpin(context) {
                // Damage can also destroy the last records during the read.
                Poll::Pending if run.oracle.get().can_destroy(handle.place, view.end - 1) => {
                    view.covered.end = next;
                    Poll::Ready(Ok(None))
                }
                Poll::Pending => {
                    run.host.get().waiting_readers.push(context.waker().clone());
                    Poll::Pending
                }
                Poll::Ready(item) => Poll::Ready(item.transpose()),
            });

            match self.drive(item) {
                Ok(Some(record)) => {
                    next = record.offset() + 1;
                    view.records.push(record);
                }
                Ok(None) => break,
                Err(Halt::Cancelled) => {}
                Err(halt) => return Err(halt),
            }
        }
        Ok(())
    }

    fn check_stats(&self, Handle { place, .. }: &Handle) {
        let since = self.tick();
        let stats = self.program.store.stats().partitions;
        self.run.report_losses(&self.program.store);
        let own = stats.iter().find(|stats| stats.topic == place.name && stats.index == place.index);

        self.run.judge(|oracle| {
            if oracle.may_be_deleted(*place) {
                return Ok(());
            }
            require!(Topics, own.is_some(), "the statistics lack {place}");
            oracle.check_end(*place, own.unwrap().end_offset, since, Demand::Acknowledged)?;
            oracle.check_start(*place, own.unwrap().start_offset, since)
        });
    }
}
