//! The header that precedes the batches of a fetch. `BrokerLoad.java` in `xtask/kafka` writes the same format.
//!
//! It has the partition and the number of batches as `u32`, and then a [`BatchInfo`] for each batch. All numbers are big-endian.
//! A header without batches is followed by a `u64`: the offset at which a lagging consumer continues after retention has overtaken it.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut};
use kseg_format::BATCH_OVERHEAD;
use rustix::time::ClockId;

use crate::contest::cpu_time;
use crate::workload::source::stored_crc;
use crate::workload::spec::MAX_BATCH_BYTES;

/// The limit of a fetch with several batches. It is Kafka's default for `max.partition.fetch.bytes`.
pub(super) const FETCH_BYTES: u64 = 1 << 20;

/// A description of a batch from before its append.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchInfo {
    /// The value of [`now_ns`] at the start of the append or, with a fixed rate, at its planned time.
    pub(super) appended_ns: u64,
    pub(super) size: u32,
    pub(super) crc: u32,
}

impl BatchInfo {
    pub(super) fn of(batch: &[u8]) -> BatchInfo {
        BatchInfo { appended_ns: now_ns(), size: batch.len() as u32, crc: stored_crc(batch) }
    }
}

/// Reads the clock of Java's `System.nanoTime`, which all processes share.
pub(super) fn now_ns() -> u64 {
    cpu_time(ClockId::Monotonic).as_nanos() as u64
}

/// Returns the value that [`now_ns`] had at the earlier `time`.
pub(super) fn ns_at(time: Instant) -> u64 {
    let elapsed = time.elapsed();
    now_ns().saturating_sub(elapsed.as_nanos() as u64)
}

/// Returns the value that [`now_ns`] will have after `time`.
pub(in crate::workload) fn ns_after(time: Duration) -> u64 {
    now_ns() + time.as_nanos() as u64
}

/// Encodes the notice that a partition continues at `offset`.
pub(super) fn encode_skip(partition: usize, offset: u64) -> Vec<u8> {
    let mut bytes = Header { partition, batches: Vec::new() }.encode();
    bytes.put_u64(offset);
    bytes
}

/// Reads the offset that follows a header without batches.
pub(super) fn read_skip(input: &mut impl Read) -> io::Result<u64> {
    read_array(input).map(u64::from_be_bytes)
}

pub(super) struct Header {
    pub(super) partition: usize,
    pub(super) batches: Vec<BatchInfo>,
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(8 + 16 * self.batches.len());
        bytes.put_u32(self.partition as u32);
        bytes.put_u32(self.batches.len() as u32);

        for batch in &self.batches {
            bytes.put_u64(batch.appended_ns);
            bytes.put_u32(batch.size);
            bytes.put_u32(batch.crc);
        }
        bytes
    }

    /// Reads a header and checks its ranges. A backend that sends too many bytes puts other data in its place.
    pub(super) fn read(input: &mut impl Read, partitions: usize) -> io::Result<Header> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "invalid fetch header");
        let partition = u32::from_be_bytes(read_array(input)?) as usize;
        let count = u32::from_be_bytes(read_array(input)?) as usize;
        if partition >= partitions || count > FETCH_BYTES as usize / BATCH_OVERHEAD {
            return Err(invalid());
        }

        let mut batches = Vec::with_capacity(count);
        for _ in 0..count {
            let bytes: [u8; 16] = read_array(input)?;
            let mut fields = &bytes[..];
            batches.push(BatchInfo {
                appended_ns: fields.get_u64(),
                size: fields.get_u32(),
                crc: fields.get_u32(),
            });
        }

        let header = Header { partition, batches };
        if header.batch_bytes() > 2 * MAX_BATCH_BYTES as u64 {
            return Err(invalid());
        }
        Ok(header)
    }

    /// Returns the number of bytes that follow the header.
    pub(super) fn batch_bytes(&self) -> u64 {
        self.batches.iter().map(|batch| u64::from(batch.size)).sum()
    }
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}
