//! The replay protocol: its requests, responses and errors.
//!
//! `xtask/kafka/kafka replay` and `cargo xtask replay` read one JSON object per line. They respond with `{"ok": ...}` or
//! `{"error": CLASS, "message": TEXT}`. Bytes are base64. Apart from error messages and the numbered differences of
//! `xtask/kafka/differences.md`, both produce the same responses and files.
//!
//! In the lists, defaults are in parentheses and `?` marks an optional field. An operation without a result returns `{}`.
//!
//! # Operations
//!
//! The field `op` names the operation.
//!
//! - `reset`: No fields. Abandons all logs, drops pending tasks and resets the clock.
//! - `open`: `dir` (named topic-partition), `config` (topic keys; use `internal.segment.bytes` below 1 MiB), `clean` (true),
//!   `recoveryPoint` (0), `logStart` (0), `now`?, `producerExpirationMs` (86,400,000), `maxTransactionTimeoutMs` (900,000), `verification`
//!   (false), `indexes` (false). Result: same as `state`.
//! - `use`: `dir`: the open log for the following operations.
//! - `close`: No fields. Closes the log cleanly.
//! - `abandon`: No fields. Simulates a crash: no final index entry, trimming or snapshot.
//! - `append`: `bytes`, `batch` or `marker`; `epoch` (0), `origin` (`client`; or `coordinator`, `replication`, `raft_leader`),
//!   `transactionVersion` (0), `guard`?. Result: `first`, `last`, `maxTimestamp`, `logAppendTime`, `logStart`, `bytes`, `highWatermark`,
//!   `given`.
//! - `follow`: `bytes`, `batch` or `marker`; `epoch`. Result: same as `append`.
//! - `roll`: `offset`?. Result: `base`.
//! - `flush`: `force` (false). Result: `recoveryPoint`.
//! - `highWatermark`: `offset`. Result: `highWatermark`, after clamping.
//! - `startOffset`: `offset`. Result: `moved`.
//! - `truncate`: `offset`. Result: `truncated`.
//! - `truncateFully`: `offset`, `logStart`?.
//! - `retain`: No fields. Result: `deleted`: the number of segments.
//! - `config`: `config`: the complete new configuration. Omitted keys get Kafka's defaults.
//! - `sleep`, `time`: `ms`. Result: `now`.
//! - `expire`: No fields. Result: `producers`: the number remaining.
//! - `verify`: `producerId`, `epoch`, `sequence`, `bumps` (false): whether epoch bumps are supported. Result: `guard`: numbered from 0 in
//!   order of first issue, or null if none is needed.
//! - `snapshot`: No fields.
//! - `epoch`: `epoch`, `offset`: the start of a leader epoch.
//! - `epochEnd`: `epoch`. Result: `epoch` and `offset`, or null.
//! - `read`: `offset`, `max` (1 MiB), `isolation` (`log_end`; or `high_watermark`, `committed`), `minOne` (true), `records` (false).
//!   Result: `segment`, `position`, `bytes`, `firstIncomplete`, `crc32c`, `aborted` as `[[producer, first]]`, `batches`.
//! - `timestamp`: `timestamp`: a time, or -1 for latest, -2 for earliest, -3 for the largest timestamp. Result: `offset`, `timestamp` and
//!   `leaderEpoch`, or null.
//! - `aborted`: `from`, `to`. Result: `[[producer, first, last, last stable]]`.
//! - `state`: `indexes` (true). Result: offsets, `epochs`, `producers`, `segments`.
//! - `files`: `dir` (the current log). Result: `[{file, size, crc32c}]` for regular files, sorted by name.
//! - `clean`: `dirty` (log start), `uncleanable` (active segment), `mapBytes` (4 MiB), `ioBuffer` (1 MiB), `maxMessage` (16 MiB),
//!   `loadFactor` (0.9). Result: `nextDirty`, `bytesRead`, `bytesWritten`, `messagesRead`, `messagesWritten`, `mapMessagesRead`.
//! - `build`, `marker`, `kraft`: A batch description. Result: `bytes`.
//! - `describe`: `bytes`. Result: decoded batches.
//! - `file`: `path`. Result: the contents, decoded by file extension.
//! - `damage`: `file` or `path`; `length`, `cut`, `grow`, `at` with `bytes`, `remove`, `existing` (false).
//!
//! # Errors
//!
//! `CLASS` is the simple name of Kafka's exception. A `KafkaStorageException` with a cause reports the cause's class.
//!
//! kseg must report the same class, except for artifacts of the JVM, where it only has to fail too. These are `OutOfMemoryError`,
//! `BufferUnderflowException`, `NegativeArraySizeException`, `SnappyError`, and `IllegalArgumentException` or `IndexOutOfBoundsException`
//! for a header that is too short for its fields.
//!
//! # Time
//!
//! - The clock starts at 0 and moves only on request. `time` and the `now` field of `open` set it without running tasks.
//! - `sleep` advances the clock and runs due tasks in order, each at its due time. These are file deletions, and producer expiry every
//!   600,000 ms after `open`.
//! - A task without a delay runs during the operation that causes it: the flush after a roll, a write of the epoch file, or a deletion with
//!   `file.delete.delay.ms=0`.
//! - Kafka still runs a pending deletion after `close` or `abandon`. kseg does not (difference 43).
//! - File modification times come from the real clock, which is later than scenario time (2023). A segment without timestamps therefore
//!   never expires, and a timestamp lookup stops in it.
//!
//! # `append`
//!
//! - Offsets are assigned for every origin except `raft_leader`. `highWatermark` is always `NONE`.
//! - Transactions are verified only if `open` set `verification`. `guard` is a number returned by `verify`.
//! - For a duplicate, `first`, `last` and `logAppendTime` are the original's offsets and timestamp. `maxTimestamp` and `bytes` describe the
//!   new batch.
//! - `given` has the bytes built from `batch` or `marker`, before offsets were assigned, so that kseg can append identical compressed
//!   bytes. It is empty for a batch without records. It is omitted for a rejected batch, and from 200,000 base64 characters on. All such
//!   large batches in the recorded scenarios are uncompressed.
//!
//! # `read`, `timestamp` and `aborted`
//!
//! - In `read`, each batch's `position` is relative to the first byte read. An incomplete last batch is not listed. `aborted` is null
//!   unless the isolation is `committed`.
//! - An empty `read` has `crc32c` 0. Its `segment` and `position` locate the requested offset or the log end.
//! - In `timestamp`, a missing `leaderEpoch` is null, except that queries -5 and -6 return -1.
//! - `aborted` scans from the segment that contains `from` until an entry's last stable offset reaches `to`. It omits entries that end
//!   below the log start, but includes that segment's entries that end before `from`.
//!
//! # `state`, `files` and `damage`
//!
//! - `producers` are sorted by id. Each has `batches` as `[[first sequence, last sequence, first offset, last offset, timestamp]]`, which
//!   is empty if the producer has no last data offset.
//! - `segments` have `index` as `[[offset, position]]`, `timeindex` as `[[timestamp, offset]]`, and `aborted` as in the operation of that
//!   name. Offsets are absolute. `largestTimestamp` is null if no record has a timestamp.
//! - `state` and `open` open every time index, and with `indexes` every offset index too. This creates missing files at full size, such as
//!   those of a newly rolled segment.
//! - Kafka writes `.snapshot` entries in Java hash map order, which affects the checksum in `files` (difference 14).
//! - `damage` applies `length`, `cut`, `grow` and `at` in that order. Added bytes are zeros, and a negative `at` counts from the end. A
//!   missing file is created unless `existing` is set. A missing directory is an error.
//!
//! # `clean`
//!
//! `clean` runs one cleaning round. It does not select a log or write a checkpoint (`nextDirty` is the value it would write). It ignores
//! the last stable offset and `cleanup.policy`. The high watermark decides only which emptied batch keeps its header.
//!
//! - `uncleanable` is rounded down to a segment's base offset, at most the active segment's.
//! - `ioBuffer` is the size of each of two buffers. Kafka hangs if it is 0. `maxMessage` is the broker's `message.max.bytes`.
//! - Kafka fails with `IllegalArgumentException` for a full index or a `dirty` past the log end, `IllegalStateException` for an emptied
//!   legacy batch, and `LogCleaningAbortedException` after splitting a segment. Segment groups that were already swapped stay.
//! - Positions, `bytesWritten` and index entries match only if rebuilt batches compress to the same size. That holds for gzip with zlib,
//!   but not necessarily for other codecs.
//!
//! # Batch descriptions
//!
//! - `batch`: `magic` (2), `codec` (`none`), `level`, `timestampType` (`create`; or `append`), `logAppendTime` (-1), `baseOffset` (0),
//!   `lastOffset`, `leaderEpoch` (-1), `producerId` (-1), `producerEpoch` (-1), `baseSequence` (-1), `transactional`, `deleteHorizon`,
//!   `records`.
//! - A record: `timestamp` (0; none in magic 0), `key`, `value`, `headers` as `[[name, value]]`, `offset` (previous + 1).
//! - `marker`: `kind` (`commit` or `abort`), `producerId`, `producerEpoch`, `coordinatorEpoch`, `timestamp`, `offset`, `leaderEpoch`.
//! - `kraft`: `kind` (`leader_change`, `snapshot_header`, `snapshot_footer`, `kraft_version` or `voters`), `offset` (0), `timestamp` (0),
//!   `leaderEpoch` (0), `leader` (1).
//!
//! - `logAppendTime` becomes the maximum timestamp of an `append` batch. `deleteHorizon` becomes the base timestamp and sets
//!   attribute bit 6.
//! - In magic 0 and 1, `baseOffset` is the first record's offset. A codec puts all records into one wrapper at the last record's offset.
//! - With `lastOffset` and no records, the result is a bare header as compaction leaves it. It has base timestamp -1 and accepts
//!   `maxTimestamp` (-1) and `control`. With neither, the result has no bytes.
//!
//! # Decoded batches
//!
//! `Describe.java` in `xtask/kafka` has the fields. A batch has `records` only if its checksum is `valid`. Batches are decoded in order,
//! header first. The first error replaces the whole response. The header of an invalid batch is also decoded and can fail, because finding
//! a wrapper's `baseOffset` requires decompression.
//!
//! # Writing scenario generators
//!
//! Keep `startOffset`, `truncate` and the `logStart` of `open` at batch boundaries. Otherwise `firstUnstable`, `lastStable` and
//! `highWatermark` diverge (difference 6). The comparison does allow for the gap that a follower's batch can leave at the start of a
//! segment.
//!
//! Save a scenario as lines, not as a seed, because seeds change meaning when the generator changes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

/// A failed operation: the simple name of Kafka's exception class, and kseg's message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) class: String,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(class: &str, message: impl Into<String>) -> Failure {
        Failure { class: class.to_owned(), message: message.into() }
    }

    /// Creates an invalid-argument failure.
    pub(crate) fn argument(message: impl Into<String>) -> Failure {
        Failure::new("IllegalArgumentException", message)
    }

    /// Creates an I/O failure.
    pub(crate) fn io(path: &std::path::Path, error: &std::io::Error) -> Failure {
        let class = match error.kind() {
            std::io::ErrorKind::NotFound => "NoSuchFileException",
            _ => "IOException",
        };
        Failure::new(class, format!("{}: {error}", path.display()))
    }
}

/// The result of an operation: the `ok` value or a failure.
pub(crate) type Answer = Result<Value, Failure>;

/// Converts a result to a response line.
pub(crate) fn line(answer: Answer) -> Value {
    match answer {
        Ok(value) => json!({ "ok": value }),
        Err(failure) => json!({ "error": failure.class, "message": failure.message }),
    }
}

/// Encodes bytes as base64.
pub(crate) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Encodes bytes as base64, and `None` as null.
pub(crate) fn base64_or_null(bytes: Option<&[u8]>) -> Value {
    bytes.map_or(Value::Null, |b| Value::String(base64(b)))
}

/// Typed access to the fields of a JSON object. A null field counts as absent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fields<'a>(pub(crate) &'a Value);

impl<'a> Fields<'a> {
    pub(crate) fn get(&self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|v| !v.is_null())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns a required field.
    pub(crate) fn need(&self, name: &str) -> Result<&'a Value, Failure> {
        self.get(name).ok_or_else(|| Failure::new("NullPointerException", format!("missing field {name}")))
    }

    pub(crate) fn text(&self, name: &str) -> Option<&'a str> {
        self.get(name).and_then(Value::as_str)
    }

    /// Returns a required string.
    pub(crate) fn need_text(&self, name: &str) -> Result<&'a str, Failure> {
        self.need(name)?.as_str().ok_or_else(|| Failure::argument(format!("{name} must be a string")))
    }

    pub(crate) fn long(&self, name: &str) -> Option<i64> {
        self.get(name).and_then(Value::as_i64)
    }

    /// Returns a required 64-bit integer.
    pub(crate) fn need_long(&self, name: &str) -> Result<i64, Failure> {
        self.need(name)?.as_i64().ok_or_else(|| Failure::argument(format!("{name} must be an integer")))
    }

    pub(crate) fn long_or(&self, name: &str, otherwise: i64) -> i64 {
        self.long(name).unwrap_or(otherwise)
    }

    /// Returns an integer truncated to 32 bits, like a Java cast.
    pub(crate) fn int_or(&self, name: &str, otherwise: i32) -> i32 {
        self.long(name).map_or(otherwise, |v| v as i32)
    }

    /// Returns an integer truncated to 16 bits, like a Java cast.
    pub(crate) fn short_or(&self, name: &str, otherwise: i16) -> i16 {
        self.long(name).map_or(otherwise, |v| v as i16)
    }

    pub(crate) fn bool_or(&self, name: &str, otherwise: bool) -> bool {
        self.get(name).and_then(Value::as_bool).unwrap_or(otherwise)
    }

    /// Returns a floating-point number.
    pub(crate) fn float_or(&self, name: &str, otherwise: f64) -> f64 {
        self.get(name).and_then(Value::as_f64).unwrap_or(otherwise)
    }

    /// Decodes an optional base64 field.
    pub(crate) fn bytes(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        self.get(name).map(decode_base64).transpose()
    }

    /// Decodes a required base64 field.
    pub(crate) fn need_bytes(&self, name: &str) -> Result<Vec<u8>, Failure> {
        decode_base64(self.need(name)?)
    }

    /// Returns the elements of an array, or an empty slice if the field is absent.
    pub(crate) fn list(&self, name: &str) -> &'a [Value] {
        self.get(name).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
    }
}

/// Decodes a base64 string.
pub(crate) fn decode_base64(value: &Value) -> Result<Vec<u8>, Failure> {
    let text = value.as_str().ok_or_else(|| Failure::argument("bytes must be a base64 string"))?;
    STANDARD.decode(text).map_err(|e| Failure::argument(format!("base64: {e}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Failure, Fields, line};

    #[test]
    fn a_null_field_counts_as_absent() {
        let op = json!({"offset": null, "max": 7, "bytes": "AAE="});
        let fields = Fields(&op);
        assert!(!fields.has("offset"));
        assert_eq!(fields.long_or("offset", 3), 3);
        assert_eq!(fields.int_or("max", 0), 7);
        assert_eq!(fields.bytes("bytes").unwrap(), Some(vec![0, 1]));
        assert_eq!(fields.need_long("offset").unwrap_err().class, "NullPointerException");
    }

    #[test]
    fn an_answer_is_ok_or_error() {
        assert_eq!(line(Ok(json!({}))), json!({"ok": {}}));
        let failed = line(Err(Failure::argument("no")));
        assert_eq!(failed, json!({"error": "IllegalArgumentException", "message": "no"}));
    }
}
