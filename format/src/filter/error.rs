//! Filter errors.

use std::error::Error;
use std::fmt;

use crate::codec::Magic;
use crate::error::{DecodeError, EncodeError, debug_as_message};

/// An error from filtering a batch.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum FilterError {
    /// The batch cannot be decoded.
    Decode {
        /// The byte position of the batch in the input.
        position: usize,
        /// The underlying decoding error.
        source: DecodeError,
    },
    /// The retained records cannot be encoded as a new batch.
    Encode {
        /// The byte position of the batch in the input.
        position: usize,
        /// The underlying encoding error.
        source: EncodeError,
    },
    /// The policy requested a header-only batch for a legacy message, but only magic 2 supports those. Kafka:
    /// `IllegalStateException`.
    EmptiedLegacy {
        /// The byte position of the batch in the input.
        position: usize,
        /// The format version of the message.
        magic: Magic,
    },
}

debug_as_message!(FilterError);

impl FilterError {
    /// Returns the byte position of the failed batch in the input.
    pub fn position(&self) -> usize {
        match self {
            FilterError::Decode { position, .. }
            | FilterError::Encode { position, .. }
            | FilterError::EmptiedLegacy { position, .. } => *position,
        }
    }

    /// Returns the class name, without its package, of the exception that Kafka throws for this error.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            FilterError::Decode { source, .. } => source.kafka_name(),
            FilterError::Encode { source, .. } => source.kafka_name(),
            FilterError::EmptiedLegacy { .. } => "IllegalStateException",
        }
    }
}

impl fmt::Display for FilterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FilterError::Decode { position, .. } => {
                write!(f, "failed to decode the batch at byte {position}")
            }
            FilterError::Encode { position, .. } => {
                write!(f, "failed to rebuild the batch at byte {position}")
            }
            FilterError::EmptiedLegacy { position, magic } => write!(
                f,
                "cannot keep an empty batch at byte {position}: empty batches require magic 2, found magic {magic}"
            ),
        }
    }
}

impl Error for FilterError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            FilterError::Decode { source, .. } => Some(source),
            FilterError::Encode { source, .. } => Some(source),
            FilterError::EmptiedLegacy { .. } => None,
        }
    }
}
