//! The bare loop's partition in a steady state: segment files without indexes.
//!
//! As in a log, a roll does not wait for the disk. The maintenance thread syncs and deletes the sealed segments.

use std::collections::VecDeque;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::BytesMut;
use kseg_io_backends::Backend;
use parking_lot::Mutex;

use crate::error::BenchError;
use crate::reference::{BareFile, Syncs, offset_count};
use crate::workload::partition::{Boundary, Fetch, Partition};
use crate::workload::source::Source;

pub(in crate::workload) struct RollingFiles {
    backend: Arc<dyn Backend>,
    dir: PathBuf,
    syncs: Syncs,
    segment_bytes: u64,
    retention_bytes: u64,
    /// Locked during an append. Readers do not take this lock.
    writer: Mutex<Writer>,
    /// The retained segments. The last one is active.
    segments: Mutex<VecDeque<Segment>>,
    /// The position before which all segments are sealed and durable. Locked during their syncs.
    durable: Mutex<u64>,
}

struct Writer {
    active: Segment,
    end: Boundary,
}

#[derive(Clone)]
struct Segment {
    file: Arc<BareFile>,
    start: Boundary,
}

impl Segment {
    fn create(
        backend: &dyn Backend,
        dir: &Path,
        start: Boundary,
        syncs: Syncs,
    ) -> Result<Segment, BenchError> {
        let path = dir.join(format!("{:020}.log", start.offset));
        let file = BareFile::create(backend, path, start.offset, syncs)?;
        Ok(Segment { file: Arc::new(file), start })
    }
}

impl RollingFiles {
    /// Creates the first segment in the empty folder `dir`.
    pub(in crate::workload) fn create(
        backend: Arc<dyn Backend>,
        dir: &Path,
        syncs: Syncs,
        segment_bytes: u64,
        retention_bytes: u64,
    ) -> Result<RollingFiles, BenchError> {
        let end = Boundary::default();
        let active = Segment::create(&*backend, dir, end, syncs)?;
        Ok(RollingFiles {
            backend,
            dir: dir.to_owned(),
            syncs,
            segment_bytes,
            retention_bytes,
            segments: Mutex::new(VecDeque::from([active.clone()])),
            writer: Mutex::new(Writer { active, end }),
            durable: Mutex::new(0),
        })
    }

    /// Syncs the sealed segments. Returns the segment that was active at the start.
    fn sync_sealed(&self) -> Result<Segment, BenchError> {
        let mut durable = self.durable.lock();
        let is_unsynced = |segment: &&Segment| segment.start.position >= *durable;
        let mut unsynced: Vec<_> = self.segments.lock().iter().filter(is_unsynced).cloned().collect();
        let active = unsynced.pop().expect("a partition has an active segment");

        for segment in &unsynced {
            segment.file.sync()?;
            segment.file.finish_zeroing()?;
        }
        if !unsynced.is_empty() {
            self.backend.names().sync_dir(&self.dir)?;
        }

        *durable = active.start.position;
        Ok(active)
    }

    /// Removes the oldest segment from the list if it ends at or before `position`, and returns its path.
    fn take_before(&self, position: u64) -> Option<PathBuf> {
        let mut segments = self.segments.lock();
        if segments.get(1)?.start.position > position {
            return None;
        }
        segments.pop_front().map(|segment| segment.file.path().to_owned())
    }
}

impl Partition for RollingFiles {
    fn append(&self, batch: BytesMut) -> Result<(), BenchError> {
        let (size, offsets) = (batch.len() as u64, offset_count(&batch));
        let Writer { active, end } = &mut *self.writer.lock();

        let active_bytes = end.position - active.start.position;
        if active_bytes > 0 && active_bytes + size > self.segment_bytes {
            *active = Segment::create(&*self.backend, &self.dir, *end, self.syncs)?;
            self.segments.lock().push_back(active.clone());
        }

        active.file.append(batch)?;
        end.batches += 1;
        end.offset += offsets;
        end.position += size;
        Ok(())
    }

    fn sync(&self) -> Result<(), BenchError> {
        self.sync_sealed()?.file.sync()
    }

    fn read(&self, _: &Source, _: usize, _: &mut Vec<u8>) -> Result<(), BenchError> {
        unreachable!("a workload with consumers has no readers")
    }

    fn send(&self, start: Boundary, bytes: u64, socket: &TcpStream) -> Result<u64, BenchError> {
        match self.fetch(start, bytes)? {
            Fetch::Found { transfer, .. } => transfer(socket),
            Fetch::Deleted { .. } => Ok(0),
        }
    }

    fn fetch(&self, start: Boundary, bytes: u64) -> Result<Fetch, BenchError> {
        let segments = self.segments.lock();
        let next = segments.partition_point(|segment| segment.start.position <= start.position);
        if next == 0 {
            return Ok(Fetch::Deleted { oldest_offset: segments[0].start.offset });
        }

        let segment = segments[next - 1].clone();
        let bytes = segments.get(next).map_or(bytes, |next| bytes.min(next.start.position - start.position));
        let at = start.position - segment.start.position;

        let transfer =
            move |socket: &TcpStream| BareFile::send(&segment.file, at..at + bytes, socket.as_fd());
        Ok(Fetch::Found { bytes, transfer: Box::new(transfer) })
    }

    fn maintain(&self) -> Result<(), BenchError> {
        let durable = self.sync_sealed()?.start.position;
        let expired = self.writer.lock().end.position.saturating_sub(self.retention_bytes);

        while let Some(path) = self.take_before(expired.min(durable)) {
            self.backend.names().remove(&path)?;
        }
        Ok(())
    }

    fn close(self: Box<Self>, _synced: bool) -> Result<(), BenchError> {
        for segment in self.segments.into_inner() {
            BareFile::drain(&segment.file)?;
            segment.file.finish_zeroing()?;
        }
        Ok(())
    }
}
