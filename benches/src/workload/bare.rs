//! A bare file as the partition of a workload.

use std::net::TcpStream;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_io_backends::Backend;

use super::partition::{Boundary, Opener, Partition};
use super::source::Source;
use crate::error::BenchError;
use crate::filled::segment_file;
use crate::reference::{BareFile, Syncs};

/// Returns a function that creates an empty file on `backend`, written with `pwrite` if `plain` is set.
pub(super) fn opener(backend: Arc<dyn Backend>, plain: bool, syncs: Syncs) -> Opener {
    Box::new(move |dir: &Path| {
        let file = BareFile::create(&*backend, segment_file(dir, 0, "log"), 0, syncs)?;
        Ok(Box::new(if plain { file.with_system_calls()? } else { file }))
    })
}

impl Partition for BareFile {
    fn append(&self, batch: BytesMut) -> Result<(), BenchError> {
        BareFile::append(self, batch)
    }

    fn drain(&self) -> Result<(), BenchError> {
        BareFile::drain(self)
    }

    fn sync(&self) -> Result<(), BenchError> {
        BareFile::sync(self)
    }

    /// Copies the batch from memory, like a tail cache that never misses.
    fn read(&self, source: &Source, index: usize, into: &mut Vec<u8>) -> Result<(), BenchError> {
        into.extend_from_slice(source.get(index));
        Ok(())
    }

    fn send(&self, start: Boundary, bytes: u64, socket: &TcpStream) -> Result<u64, BenchError> {
        BareFile::send(self, start.position..start.position + bytes, socket.as_fd())
    }

    fn close(self: Box<Self>, _synced: bool) -> Result<(), BenchError> {
        BareFile::drain(&self)?;
        self.finish_zeroing()
    }
}
