//! Hand-written loops over the segment files with kseg-format. They skip the log's locks, index and filters.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kseg_format::internal::{RecordCursor, verified_len};
use kseg_format::{Batch, Offset};
use kseg_io_backends::OpenHow;

use super::{Candidate, Entry, Job, Visit, Work, store};
use crate::Result;
use crate::error::expect;
use crate::rows::Workload;

pub(super) fn entries(workload: Workload) -> Vec<Entry> {
    let entry = |name, about, buffer: Option<usize>| {
        Entry::new(name, about, move |job| {
            store::fill(job).and_then(|()| Loop::new(&job.dir.join(store::PARTITION), buffer))
        })
    };
    match workload {
        Workload::Scan => vec![
            entry("loop-256k", "`pread` into a reused 256 KiB buffer", Some(256 << 10)),
            entry("loop-1m", "`pread` into a reused 1 MiB buffer", Some(1 << 20)),
            entry("loop-mmap", "one mapping per segment and pass", None),
        ],
        _ => Vec::new(),
    }
}

/// Reads the segments of a closed partition.
pub(super) fn read_files(dir: &Path, visit: Visit<'_>) -> Result<()> {
    Loop::new(dir, Some(1 << 20))?.read(visit)
}

struct Loop {
    segments: Vec<PathBuf>,
    /// The read buffer, or `None` to map the files.
    buffer: Option<Vec<u8>>,
}

impl Loop {
    fn new(dir: &Path, buffer: Option<usize>) -> Result<Loop> {
        let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
        let mut segments = paths.collect::<Result<Vec<_>>>()?;
        segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        segments.sort();
        Ok(Loop { segments, buffer: buffer.map(|len| vec![0; len]) })
    }

    fn read(&mut self, mut visit: impl FnMut(u64, &[u8])) -> Result<()> {
        for path in &self.segments {
            let (len, mut position) = (fs::metadata(path)?.len(), 0);
            if let Some(buffer) = &mut self.buffer {
                let (file, mut filled) = (File::open(path)?, 0);
                while let read @ 1.. = file.read_at(&mut buffer[filled..], position + filled as u64)? {
                    filled += read;
                    let verified = verified_len(&mut buffer[..filled]);
                    let used = decode(&buffer[..filled], verified, &mut visit)?;
                    buffer.copy_within(used..filled, 0);
                    filled -= used;
                    position += used as u64;
                }
            } else {
                let file = kseg_io_backends::open("std")?.open(path, OpenHow::Read)?;
                #[expect(unsafe_code, reason = "measures mapped reads")]
                // SAFETY: the benchmark created this segment in its own directory, and does not modify it while reading.
                let view = unsafe { file.map_view(0..len) }?;
                // A joint checksum needs writable bytes.
                position = decode(&view, 0, &mut visit)? as u64;
            }
            expect("the bytes decoded from a segment", len, position)?;
        }
        Ok(())
    }
}

/// Visits the whole batches in `bytes`, and returns their size. Verifies those after the first `verified` bytes.
pub(super) fn decode(bytes: &[u8], verified: usize, visit: &mut impl FnMut(u64, &[u8])) -> Result<usize> {
    // The store uses this cursor too. It is always inlined, unlike the `Records` iterator.
    let (mut cursor, mut start) = (RecordCursor::default(), 0);
    while let Some(batch) = Batch::parse_v2(&bytes[start..]) {
        if start >= verified {
            batch.verify()?;
        }
        cursor.open(&batch.skip_checksum().into(), bytes, start, Offset::ZERO, 1 << 20)?;
        start += batch.size();
        while let Some(record) = cursor.next(bytes)? {
            visit(record.offset().get() as u64, record.value().unwrap_or_default());
        }
    }
    Ok(start)
}

impl Candidate for Loop {
    fn run(&mut self, job: &Job) -> Result<Work> {
        job.scan(|sum| self.read(|offset, value| *sum += offset + value.len() as u64))
    }

    fn read_back(mut self: Box<Self>, _: &Job, visit: Visit<'_>) -> Result<()> {
        self.read(visit)
    }
}
