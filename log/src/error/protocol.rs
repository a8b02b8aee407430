//! The error codes of Kafka's protocol.

use kseg_format::DecodeError;
use kseg_format::validate::ValidationError;

use super::Error;

impl Error {
    /// Returns the error code with which a broker answers a request that failed with this error.
    ///
    /// | Code | Name in Kafka | Cause |
    /// |--:|---|---|
    /// | 1 | `OFFSET_OUT_OF_RANGE` | A read outside the log |
    /// | 2 | `CORRUPT_MESSAGE` | Invalid framing, a wrong checksum, or damaged or lost data |
    /// | 3 | `UNKNOWN_TOPIC_OR_PARTITION` | A change to a topic that does not exist |
    /// | 10, 18 | `MESSAGE_TOO_LARGE`, `RECORD_LIST_TOO_LARGE` | More than `max.message.bytes` or `segment.bytes` |
    /// | 17 | `INVALID_TOPIC_EXCEPTION` | An invalid name, or an internal topic |
    /// | 32 | `INVALID_TIMESTAMP` | A timestamp outside the topic's limits |
    /// | 36, 37, 40, 42 | `TOPIC_ALREADY_EXISTS`, `INVALID_PARTITIONS`, `INVALID_CONFIG`, `INVALID_REQUEST` | A rejected change to a topic |
    /// | 44 | `POLICY_VIOLATION` | A deletion that the topic does not allow |
    /// | 45, 47 | `OUT_OF_ORDER_SEQUENCE_NUMBER`, `INVALID_PRODUCER_EPOCH` | An idempotent producer's batch |
    /// | 48, 52 | `INVALID_TXN_STATE`, `TRANSACTION_COORDINATOR_FENCED` | A transaction's batch or marker |
    /// | 56 | `KAFKA_STORAGE_ERROR` | An I/O error, or a closed or offline log |
    /// | 76 | `UNSUPPORTED_COMPRESSION_TYPE` | An unknown or disabled codec |
    /// | 87 | `INVALID_RECORD` | Any other invalid batch, including one that cannot be decompressed within the limit |
    /// | 103 | `INCONSISTENT_TOPIC_ID` | A folder of another topic |
    /// | -1 | `UNKNOWN_SERVER_ERROR` | Anything else |
    ///
    /// An invalid batch never gets -1, even if [`kafka_name`](Self::kafka_name) is an exception without a code.
    pub fn protocol_code(&self) -> i16 {
        match self {
            Error::Decode { source: DecodeError::UnknownCodec { .. }, .. }
            | Error::Validation {
                source: ValidationError::Decode(DecodeError::UnknownCodec { .. }), ..
            } => UNSUPPORTED_COMPRESSION_TYPE,
            Error::Decode { source, .. } => code_of(source.kafka_name()).unwrap_or(INVALID_RECORD),
            Error::Validation { source, .. } => code_of(source.cause_name()).unwrap_or(INVALID_RECORD),
            Error::OffsetsOutOfOrder { .. } => INVALID_RECORD,
            _ => code_of(self.kafka_name()).unwrap_or(UNKNOWN_SERVER_ERROR),
        }
    }
}

const UNKNOWN_SERVER_ERROR: i16 = -1;
const UNSUPPORTED_COMPRESSION_TYPE: i16 = 76;
const INVALID_RECORD: i16 = 87;

fn code_of(exception: &str) -> Option<i16> {
    Some(match exception {
        "OffsetOutOfRangeException" => 1,
        "CorruptRecordException" => 2,
        "UnknownTopicOrPartitionException" => 3,
        "RecordTooLargeException" => 10,
        "InvalidTopicException" => 17,
        "RecordBatchTooLargeException" => 18,
        "InvalidTimestampException" => 32,
        "TopicExistsException" => 36,
        "InvalidPartitionsException" => 37,
        "InvalidConfigurationException" | "ConfigException" => 40,
        "InvalidRequestException" => 42,
        "PolicyViolationException" => 44,
        "OutOfOrderSequenceException" => 45,
        "InvalidProducerEpochException" => 47,
        "InvalidTxnStateException" => 48,
        "TransactionCoordinatorFencedException" => 52,
        "KafkaStorageException" | "IOException" => 56,
        "UnsupportedCompressionTypeException" => UNSUPPORTED_COMPRESSION_TYPE,
        "InvalidRecordException" => INVALID_RECORD,
        "InconsistentTopicIdException" => 103,
        _ => return None,
    })
}
