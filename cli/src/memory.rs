//! Checks that a large record can be copied or printed, because a failed allocation aborts the process.

use std::fmt;
use std::hint::black_box;

use kseg_format::{Offset, Record};

/// The record size up to which nothing is checked.
const UNCHECKED_MAX: usize = 256 * 1024;
/// An upper bound on the memory for a header's key or value, apart from its contents.
const FIELD_OVERHEAD: usize = 32;
/// The length of the longest escape of a byte, such as `\u0000`.
const ESCAPE_LEN: usize = 6;
/// The memory per byte of output: the text and two buffers that grow by doubling.
const OUTPUT_COPIES: usize = 5;

/// A record that is too large for the available memory.
#[derive(Debug)]
pub(crate) struct NoMemory {
    pub(crate) offset: Offset,
    size: usize,
}

impl fmt::Display for NoMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "out of memory for a record of {} bytes", self.size)
    }
}

/// Returns the heap memory that an owned copy of a record needs.
pub(crate) fn owned_size(record: &Record<'_>) -> usize {
    record.size().saturating_add(record.header_count().saturating_mul(4 * FIELD_OVERHEAD))
}

/// Fails unless there is memory for an owned copy of a record.
pub(crate) fn check_copy(record: &Record<'_>) -> Result<(), NoMemory> {
    if record.size() <= UNCHECKED_MAX { Ok(()) } else { probe(record, owned_size(record)) }
}

/// Fails unless there is memory to format a record's headers and the `fields`.
#[inline]
pub(crate) fn check_format(record: &Record<'_>, fields: &[Option<&[u8]>]) -> Result<(), NoMemory> {
    if record.size() <= UNCHECKED_MAX {
        return Ok(());
    }

    let headers = record.headers().flat_map(|header| [Some(header.key), header.value]);
    let fields = || fields.iter().copied().chain(headers.clone()).map(Option::unwrap_or_default);
    let needed = |len: fn(&[u8]) -> usize| {
        let text = fields()
            .fold(0_usize, |sum, field| sum.saturating_add(len(field)).saturating_add(FIELD_OVERHEAD));
        text.saturating_mul(OUTPUT_COPIES)
    };

    // The contents are scanned only if the worst case does not fit.
    probe(record, needed(|field| field.len().saturating_mul(ESCAPE_LEN)))
        .or_else(|_| probe(record, needed(escaped_len)))
}

fn escaped_len(field: &[u8]) -> usize {
    let escapes = field.iter().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\'' | b'\\' | 0x7f..)).count();
    escapes.saturating_mul(ESCAPE_LEN - 1).saturating_add(field.len())
}

/// Allocates and frees `size` bytes without touching them.
fn probe(record: &Record<'_>, size: usize) -> Result<(), NoMemory> {
    let mut space = Vec::<u8>::new();
    let reserved = space.try_reserve_exact(size);
    // The optimizer may remove an unused allocation.
    black_box(space);
    reserved.map_err(|_| NoMemory { offset: record.offset(), size: record.size() })
}
