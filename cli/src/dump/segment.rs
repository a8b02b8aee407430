//! Dumps the batches of a `.log` file and the entries of its indexes.

use std::path::Path;

use kseg_format::Offset;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_io_backends::StdBackend;
use kseg_repair::Problem;
use kseg_repair::internal::single_file;
use kseg_repair::internal::single_file::{IndexCheck, Part};
use kseg_segment::FileKind;

use super::report::{Field, Report};
use crate::error::{Error, Result};
use crate::read::open_file;
use crate::source::Located;

/// Dumps a file of batches. `base` is the offset in its name.
pub(super) fn batches(path: &Path, base: Option<Offset>, records: bool, report: &mut Report) -> Result<()> {
    report.named(path, base, open_file(path)?.size)?;
    let mut scratch = Vec::new();
    single_file::batches(&StdBackend::new(), path, base, records, |part| match part {
        Part::Finding(finding, offset) => report.finding(&finding, Some(offset)),
        Part::Batch(batch, position) => {
            let valid = batch.verify().is_ok();
            report.batch(path, position, &batch, valid)?;
            if !(records && valid) {
                return Ok(());
            }

            let found =
                Located { batch: batch.skip_checksum().into(), from: Offset::new(i64::MIN), path, position };
            match found.records(&mut scratch, |record| report.record(path, &batch, &record)) {
                // A finding follows if the records cannot be decoded.
                Err(Error::InvalidData(_)) => Ok(()),
                Err(limit @ Error::Limit(_)) => report.omission(&limit),
                printed => printed,
            }
        }
    })?;
    report.file_end(path, "batches")
}

/// Dumps an offset, time or transaction index.
pub(super) fn index(path: &Path, kind: FileKind, base: Option<Offset>, report: &mut Report) -> Result<()> {
    let mut file = open_file(path)?;
    report.named(path, base, file.size)?;
    let base = base.unwrap_or(Offset::ZERO);
    let IndexCheck { findings, end, log_error } = single_file::index(&StdBackend::new(), path, kind, base);
    let padded = findings.iter().any(|f| matches!(f.problem, Problem::IndexPadding | Problem::TimePadding));
    report.queue(findings);
    let len = match kind {
        FileKind::OffsetIndex => 8,
        FileKind::TimeIndex => 12,
        _ => AbortedTransaction::LEN,
    };
    for at in (0..end).step_by(len) {
        let bytes = file.bytes(at, len)?;
        let int = |at| bytes.get(at..).and_then(<[u8]>::first_chunk).map(|n| i32::from_be_bytes(*n).into());
        let offset = if kind == FileKind::OffsetIndex {
            let Some((relative, position)) = int(0).zip(int(4)) else { break };
            let offset = base.get().wrapping_add(relative);
            let fields = [Field::Number("offset", offset), Field::Number("pos", position)];
            report.entry("index_entry", path, &fields)?;
            Some(offset)
        } else if kind == FileKind::TimeIndex {
            let Some((time, relative)) = bytes.first_chunk().zip(int(8)) else { break };
            let offset = base.get().wrapping_add(relative);
            let fields = [Field::Time(Some(i64::from_be_bytes(*time))), Field::Number("offset", offset)];
            report.entry("time_index_entry", path, &fields)?;
            Some(offset)
        } else if let Ok(entry) = AbortedTransaction::decode(bytes, 0) {
            let fields = [
                Field::Number("pid", entry.producer_id.get()),
                Field::Number("first", entry.first_offset.get()),
                Field::Number("last", entry.last_offset.get()),
                Field::Number("last_stable", entry.last_stable_offset.get()),
            ];
            report.entry("aborted", path, &fields)?;
            Some(entry.last_offset.get())
        } else {
            report.count += 1;
            None
        };
        report.findings_before(at + len as u64, offset)?;
    }
    report.file_end(path, "entries")?;
    // A padded index is accepted without its `.log` file.
    log_error.filter(|_| !padded).map_or(Ok(()), |error| Err(error.into()))
}
