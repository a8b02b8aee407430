//! Dumps `.log` files like Kafka's tool, with one line per batch and per record.
//!
//! Source: Kafka 4.3.1 `DumpLogSegments.dumpLog`, `printBatchLevel`.

use std::io::Write;

use kseg_format::{Batch, DecodeError, Record, Records, Sequence, Timestamp};

use super::abort::Abort;
use super::control;
use super::decoded;
use super::dump_log::Findings;
use super::java;
use super::legacy;
use super::log_file::{FileBatch, LogFile};
use super::options::Options;
use super::put::put;
use crate::memory;

/// The maximum decompressed batch size, which is the limit of a Java array.
const DECOMPRESSED_MAX: usize = i32::MAX as usize;

/// Dumps a `.log` or `.checkpoint` file.
pub(super) fn dump(
    file: &str,
    options: &Options,
    out: &mut impl Write,
    findings: &mut Findings,
) -> Result<(), Abort> {
    let max_bytes = options.max_bytes()?;
    writeln!(out, "{}", heading(file)?)?;
    let log = LogFile::open(file)?;
    let slice = log.slice(0, max_bytes)?;
    let mut records =
        RecordLines { file: java::absolute(file), options, last_offset: -1, scratch: Vec::new(), findings };
    let (mut position, mut bytes) = (0, Vec::new());
    while let Some(batch) = log.batch(slice, position)? {
        batch_line(&batch, &mut bytes, out)?;
        if options.deep {
            records.print(&batch, &bytes, out)?;
        }
        position += batch.size();
    }
    let rest = slice.len() - position;
    if rest > 0 && max_bytes == i32::MAX {
        writeln!(out, "Found {rest} invalid bytes at the end of {}", java::name(file))?;
    }
    Ok(())
}

/// Describes a file by its name.
fn heading(file: &str) -> Result<String, Abort> {
    let name = java::name(file);
    if name.ends_with(".log") {
        return Ok(format!("Log starting offset: {}", java::base_offset(file)?));
    }
    if name == "bootstrap.checkpoint" {
        return Ok("KRaft bootstrap snapshot".to_owned());
    }
    let Some((offset, epoch)) = name.get(..20).zip(name.get(21..31)) else {
        return Err(Abort::new(
            "java.lang.StringIndexOutOfBoundsException",
            format!("{name} is not named OFFSET-EPOCH"),
        ));
    };
    let offset: i64 = offset.parse().map_err(|_| Abort::number_format(offset))?;
    let epoch: i32 = epoch.parse().map_err(|_| Abort::number_format(epoch))?;
    Ok(format!("Snapshot end offset: {offset}, epoch: {epoch}"))
}

/// Returns the largest record timestamp in a batch, or -1.
pub(super) fn largest_timestamp(batch: &FileBatch<'_>) -> Result<i64, Abort> {
    let mut bytes = Vec::new();
    batch.load(&mut bytes)?;
    let mut largest = -1;
    let mut scratch = Vec::new();
    let mut records = Batch::parse(&bytes)
        .map_err(failed)?
        .skip_checksum()
        .scan_records(&mut scratch, DECOMPRESSED_MAX)
        .map_err(failed)?;
    while let Some(record) = records.next() {
        largest = largest.max(timestamp(&record.map_err(failed)?));
    }
    Ok(largest)
}

/// Loads a batch and prints its line. An invalid field leaves a partial line, as in Kafka's tool.
fn batch_line(batch: &FileBatch<'_>, bytes: &mut Vec<u8>, out: &mut impl Write) -> Result<(), Abort> {
    let (label, max_timestamp, codec, crc, valid);
    if batch.is_legacy() {
        write!(out, "offset: {}", batch.last_offset()?)?;
        let header = batch.legacy_header()?;
        (label, max_timestamp) = (header.timestamp_type(), header.max_timestamp());
        (codec, crc) = (header.codec()?, header.crc());
        batch.load(bytes)?;
        valid = legacy::is_valid(bytes, crc);
    } else {
        let header = batch.header()?;
        put!(out, "baseOffset: ", header.base_offset(), " lastOffset: ", header.last_offset());
        put!(out, " count: ", header.count(), " baseSequence: ", header.base_sequence());
        put!(out, " lastSequence: ", header.last_sequence(), " producerId: ", header.producer_id());
        put!(out, " producerEpoch: ", header.producer_epoch());
        put!(out, " partitionLeaderEpoch: ", header.leader_epoch());
        put!(out, " isTransactional: ", header.is_transactional(), " isControl: ", header.is_control());
        put!(out, " deleteHorizonMs: ", header.delete_horizon());
        (label, max_timestamp) = (header.timestamp_type(), header.max_timestamp());
        (codec, crc) = (header.codec()?, header.crc());
        batch.load(bytes)?;
        valid = Batch::parse(bytes).and_then(Batch::verify).is_ok();
    }
    put!(out, " position: ", batch.position(), " ", label, ": ", max_timestamp, " size: ", batch.size());
    put!(out, " magic: ", batch.magic(), " compresscodec: ", codec, " crc: ", crc, " isvalid: ", valid, "\n");
    Ok(())
}

/// The printer of one file's record lines.
#[derive(Debug)]
struct RecordLines<'o> {
    file: String,
    options: &'o Options,
    /// The previous record's offset, initially -1.
    last_offset: i64,
    scratch: Vec<u8>,
    findings: &'o mut Findings,
}

impl RecordLines<'_> {
    fn print(&mut self, batch: &FileBatch<'_>, bytes: &[u8], out: &mut impl Write) -> Result<(), Abort> {
        let mut scratch = std::mem::take(&mut self.scratch);
        // Kafka's tool also prints the records of a damaged batch.
        let parsed = Batch::from(Batch::parse(bytes).map_err(failed)?.skip_checksum());
        let mut kind = if batch.is_legacy() {
            let header = batch.legacy_header()?;
            let checksum = (legacy::is_valid(bytes, header.crc()), header.crc());
            Kind { label: header.timestamp_type(), control: false, checksum: Some(checksum) }
        } else {
            let header = batch.header()?;
            Kind { label: header.timestamp_type(), control: header.is_control(), checksum: None }
        };

        let mut records = parsed.scan_records(&mut scratch, DECOMPRESSED_MAX).map_err(failed)?;
        if !batch.is_legacy() && batch.header()?.is_compressed() {
            // Kafka's iterator decodes a whole compressed batch before yielding any record.
            check_all(&parsed, records.buffered()).map_err(failed)?;
        }

        let mut checksums = parsed.inner_checksums(DECOMPRESSED_MAX).map_err(failed)?;
        for number in 1_i64.. {
            // Kafka checks for trailing bytes before yielding the last record.
            if parsed.records_count().map(i64::from) == Some(number)
                && let Some(last) = records.buffered()
            {
                check_all(&parsed, Some(last)).map_err(failed)?;
            }

            let Some(record) = records.next().transpose().map_err(failed)? else { break };
            if let Some((stored, computed)) = checksums.next().transpose().map_err(failed)? {
                kind.checksum = Some((stored == computed, stored));
            }
            self.line(&kind, &record, out)?;
        }

        drop(records);
        self.scratch = scratch;
        Ok(())
    }

    fn line(&mut self, kind: &Kind, record: &Record<'_>, out: &mut impl Write) -> Result<(), Abort> {
        let printed = if self.options.print { [record.key(), record.value()] } else { [None; 2] };
        memory::check_format(record, &printed).map_err(Abort::out_of_memory)?;

        let offset = record.offset().get();
        if offset != self.last_offset.wrapping_add(1) {
            self.findings.gap(&self.file, self.last_offset, offset);
        }
        self.last_offset = offset;
        let mut prefix = "| ";
        if !self.options.skip_metadata {
            put!(out, "| offset: ", offset, " ", kind.label, ": ", timestamp(record));
            put!(out, " keySize: ", size(record.key()), " valueSize: ", size(record.value()));
            prefix = " ";
            match kind.checksum {
                Some((valid, crc)) => {
                    write!(out, " isValid: {valid} crc: {crc}")?;
                }
                None => {
                    put!(out, " sequence: ", Sequence::to_raw(record.sequence()), " headerKeys: [");
                    for (n, header) in record.headers().enumerate() {
                        let comma = if n > 0 { "," } else { "" };
                        put!(out, comma, header.key);
                    }
                    put!(out, "]");
                }
            }
            if kind.control {
                control::print(record, out)?;
            }
        }
        if self.options.print && !kind.control {
            match self.options.decoder {
                Some(topic) => {
                    let text = decoded::key_and_payload(topic, self.options.release, record)?;
                    contents(prefix, text.each_ref().map(|text| text.as_deref().map(str::as_bytes)), out)?;
                }
                None => contents(prefix, [record.key(), record.value()], out)?,
            }
        }
        put!(out, "\n");
        Ok(())
    }
}

/// Decodes the `buffered` records, or else streams those of `batch`.
fn check_all(batch: &Batch<'_>, buffered: Option<Records<'_>>) -> Result<(), DecodeError> {
    if let Some(mut records) = buffered {
        return records.try_for_each(|record| record.map(drop));
    }

    let mut records = batch.stream_records(DECOMPRESSED_MAX)?;
    while records.next().transpose()?.is_some() {}
    Ok(())
}

fn contents(
    mut prefix: &str,
    [key, payload]: [Option<&[u8]>; 2],
    out: &mut impl Write,
) -> std::io::Result<()> {
    if let Some(key) = key {
        put!(out, prefix, "key: ", key);
        prefix = " ";
    }
    if let Some(payload) = payload {
        put!(out, prefix, "payload: ", payload);
    }
    Ok(())
}

/// The batch properties needed to print its records.
#[derive(Debug)]
struct Kind {
    label: &'static str,
    control: bool,
    /// The validity and checksum of the current legacy message.
    checksum: Option<(bool, u32)>,
}

fn timestamp(record: &Record<'_>) -> i64 {
    Timestamp::to_raw(record.timestamp())
}

fn size(field: Option<&[u8]>) -> i64 {
    field.map_or(-1, |bytes| bytes.len() as i64)
}

/// Maps a decoding error to Kafka's exception.
fn failed(error: DecodeError) -> Abort {
    match error.kafka_name() {
        _ if matches!(error, DecodeError::TooLarge { .. } | DecodeError::OutOfMemory { .. }) => {
            Abort::out_of_memory(error)
        }
        "CorruptRecordException" => Abort::corrupt_record(error.to_string()),
        "InvalidRecordException" => Abort::invalid_record(error.to_string()),
        "IllegalArgumentException" => Abort::illegal_argument(error.to_string()),
        _ => Abort::kafka(error.to_string()),
    }
}
