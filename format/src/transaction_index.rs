//! Transaction index entries, which record aborted transactions.
//!
//! | position | bytes | field |
//! |---|---|---|
//! | 0 | 2 | version, 0 |
//! | 2 | 8 | producer id |
//! | 10 | 8 | first offset of the transaction |
//! | 18 | 8 | offset of its abort marker |
//! | 26 | 8 | last stable offset when it was aborted |
//!
//! The file has no header. A partial entry at the end is ignored.
//!
//! Source: Kafka `TransactionIndex`, `AbortedTxn`.

use std::error::Error;
use std::fmt;

use crate::error::debug_as_message;
use crate::number::{Offset, ProducerId};

const ID_AT: usize = 2;
const FIRST_AT: usize = ID_AT + 8;
const LAST_AT: usize = FIRST_AT + 8;
const STABLE_AT: usize = LAST_AT + 8;

/// An aborted transaction.
///
/// ```
/// use kseg_format::{Offset, ProducerId};
/// use kseg_format::transaction_index::AbortedTransaction;
///
/// let entry = AbortedTransaction {
///     producer_id: ProducerId::new(1001),
///     first_offset: Offset::new(100),
///     last_offset: Offset::new(103),
///     last_stable_offset: Offset::new(104),
/// };
/// let index = entry.encode();
/// let all = AbortedTransaction::decode_all(&index).collect::<Result<Vec<_>, _>>()?;
/// assert_eq!(all, [entry]);
///
/// // Find the aborted transactions that overlap offsets 101 to 199.
/// let mut found = Vec::new();
/// let complete = AbortedTransaction::collect(all, Offset::new(101), Offset::new(200), &mut found);
/// assert_eq!((found.len(), complete), (1, false));
/// # Ok::<(), kseg_format::transaction_index::AbortedError>(())
/// ```
#[allow(clippy::exhaustive_structs, reason = "an entry has these four fields")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct AbortedTransaction {
    /// The id of the producer that wrote the transaction.
    pub producer_id: ProducerId,
    /// The first offset of the transaction.
    pub first_offset: Offset,
    /// The offset of the abort marker.
    pub last_offset: Offset,
    /// The partition's last stable offset at the time of the abort.
    pub last_stable_offset: Offset,
}

impl AbortedTransaction {
    /// The size of an encoded entry in bytes.
    pub const LEN: usize = STABLE_AT + 8;

    /// Encodes the entry for a transaction index file.
    pub fn encode(&self) -> [u8; AbortedTransaction::LEN] {
        let mut bytes = [0; AbortedTransaction::LEN];
        let fields = [
            (ID_AT, self.producer_id.get()),
            (FIRST_AT, self.first_offset.get()),
            (LAST_AT, self.last_offset.get()),
            (STABLE_AT, self.last_stable_offset.get()),
        ];
        for (at, value) in fields {
            bytes[at..at + 8].copy_from_slice(&value.to_be_bytes());
        }
        bytes
    }

    /// Decodes the entry at the start of `bytes`. `at` is its file position, used in errors.
    ///
    /// As in Kafka 4.3, only the high byte of the version is checked, so any version below 256 is read as version
    /// 0.
    ///
    /// # Errors
    /// [`AbortedError`] if the version is unsupported or `bytes` is shorter than
    /// [`LEN`](AbortedTransaction::LEN).
    pub fn decode(bytes: &[u8], at: u64) -> Result<AbortedTransaction, AbortedError> {
        let Some(entry) = bytes.first_chunk::<{ AbortedTransaction::LEN }>() else {
            return Err(AbortedError::Short { at, found: bytes.len() });
        };
        if entry[0] as i8 > 0 {
            return Err(AbortedError::Version { at, found: i16::from_be_bytes([entry[0], entry[1]]) });
        }
        let number = |at: usize| {
            let mut field = [0; 8];
            field.copy_from_slice(&entry[at..at + 8]);
            i64::from_be_bytes(field)
        };
        Ok(AbortedTransaction {
            producer_id: ProducerId::new(number(ID_AT)),
            first_offset: Offset::new(number(FIRST_AT)),
            last_offset: Offset::new(number(LAST_AT)),
            last_stable_offset: Offset::new(number(STABLE_AT)),
        })
    }

    /// Returns an iterator over the entries of an index. It stops after the first error and ignores a
    /// trailing partial entry.
    pub fn decode_all(bytes: &[u8]) -> impl Iterator<Item = Result<AbortedTransaction, AbortedError>> + '_ {
        let entries = bytes.chunks_exact(AbortedTransaction::LEN).enumerate();
        let mut failed = false;
        entries.map_while(move |(n, entry)| {
            if failed {
                return None;
            }
            let entry = AbortedTransaction::decode(entry, (n * AbortedTransaction::LEN) as u64);
            failed = entry.is_err();
            Some(entry)
        })
    }

    /// Returns the offset below which every transaction had ended when this one was aborted.
    ///
    /// This is [`last_stable_offset`](Self::last_stable_offset), but never past the marker. A Kafka follower that appends several
    /// transactions at once can store the start of a later one instead, and so did kseg 0.1.3.
    #[doc(hidden)]
    pub fn decided_before(&self) -> Offset {
        self.last_stable_offset.min(Offset::new(self.last_offset.get().saturating_add(1)))
    }

    /// Appends the transactions that overlap the offset range `from..upper` to `found`.
    ///
    /// Returns `true` if the search is complete, or `false` if the indexes of later segments must be searched
    /// too.
    ///
    /// Source: Kafka `TransactionIndex.collectAbortedTxns`.
    pub fn collect(
        entries: impl IntoIterator<Item = AbortedTransaction>,
        from: Offset,
        upper: Offset,
        found: &mut Vec<AbortedTransaction>,
    ) -> bool {
        for entry in entries {
            if entry.last_offset >= from && entry.first_offset < upper {
                found.push(entry);
            }
            if entry.decided_before() >= upper {
                return true;
            }
        }
        false
    }
}

/// An error from decoding or checking a transaction index.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum AbortedError {
    /// The entry has an unsupported version. Kafka: `KafkaException`.
    Version {
        /// The byte position of the entry in the file.
        at: u64,
        /// The version stored in the entry.
        found: i16,
    },
    /// The transaction ends before the base offset of its segment. Kafka: `CorruptIndexException`.
    BelowBase {
        /// The byte position of the entry in the file.
        at: u64,
        /// The base offset of the segment.
        base: Offset,
        /// The offset of the abort marker.
        found: Offset,
    },
    /// The entry is truncated. Kafka ignores such entries.
    Short {
        /// The byte position of the entry in the file.
        at: u64,
        /// The number of bytes available.
        found: usize,
    },
    /// The index has lost entries since it was written or opened.
    Shortened {
        /// The number of entries that the index had.
        expected: u64,
        /// The number of entries in the file, which is 0 if it is missing.
        found: u64,
    },
    /// The index has no entry for a transaction that a marker in its segment aborts.
    Unlisted {
        /// The offset of the abort marker.
        marker: Offset,
    },
}

debug_as_message!(AbortedError);

impl AbortedError {
    /// Returns the class name, without its package, of the exception that Kafka throws for this error.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            AbortedError::BelowBase { .. }
            | AbortedError::Shortened { .. }
            | AbortedError::Unlisted { .. } => "CorruptIndexException",
            AbortedError::Version { .. } | AbortedError::Short { .. } => "KafkaException",
        }
    }
}

impl fmt::Display for AbortedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AbortedError::Version { at, found } => {
                write!(
                    f,
                    "unsupported version in the transaction index entry at byte {at}: expected 0, found {found}"
                )
            }
            AbortedError::BelowBase { at, base, found } => write!(
                f,
                "invalid last offset in the transaction index entry at byte {at}: expected at least the base offset {base}, \
                 found {found}"
            ),
            AbortedError::Short { at, found } => {
                let expected = AbortedTransaction::LEN;
                write!(
                    f,
                    "truncated transaction index entry at byte {at}: expected {expected} bytes, found {found}"
                )
            }
            AbortedError::Shortened { expected, found } => {
                write!(f, "the transaction index has lost entries: expected {expected}, found {found}")
            }
            AbortedError::Unlisted { marker } => write!(
                f,
                "the transaction index has no entry for the abort marker at offset {marker}; run `kseg repair`"
            ),
        }
    }
}

impl Error for AbortedError {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::test_sample as sample;

    fn entry(producer: i64, first: i64, last: i64, stable: i64) -> AbortedTransaction {
        AbortedTransaction {
            producer_id: ProducerId::new(producer),
            first_offset: Offset::new(first),
            last_offset: Offset::new(last),
            last_stable_offset: Offset::new(stable),
        }
    }

    fn index() -> [AbortedTransaction; 4] {
        [entry(0, 0, 10, 11), entry(1, 5, 15, 13), entry(2, 18, 35, 25), entry(3, 32, 50, 40)]
    }

    #[test]
    fn kafka_example_round_trips_byte_for_byte() {
        let mut bytes = vec![0, 0];
        for field in [1001_i64, 100, 103, 104] {
            bytes.extend_from_slice(&field.to_be_bytes());
        }
        let transaction = entry(1001, 100, 103, 104);
        assert_eq!(transaction.encode(), bytes[..]);
        assert_eq!(AbortedTransaction::decode(&bytes, 0), Ok(transaction));
    }

    #[test]
    fn entry_round_trips() {
        let given = entry(983_493, 137, 299, 200);
        let bytes = given.encode();
        assert_eq!((bytes[..2].to_vec(), bytes.len()), (vec![0, 0], 34));
        assert_eq!(AbortedTransaction::decode(&bytes, 0), Ok(given));
    }

    #[test]
    fn collect_returns_transactions_overlapping_the_range() {
        let all = index();
        let collect = |from: i64, upper: i64| {
            let mut found = Vec::new();
            let complete =
                AbortedTransaction::collect(all, Offset::new(from), Offset::new(upper), &mut found);
            (found, complete)
        };
        assert_eq!(collect(0, 100), (all.to_vec(), false));
        assert_eq!(collect(0, 32), (all[..3].to_vec(), true));
        assert_eq!(collect(0, 35), (all.to_vec(), true));
        assert_eq!(collect(10, 35), (all.to_vec(), true));
        assert_eq!(collect(11, 35), (all[1..].to_vec(), true));
        assert_eq!(collect(20, 41), (all[2..].to_vec(), false));
    }

    #[test]
    fn a_stable_offset_past_the_marker_does_not_end_the_search() {
        let all = [entry(1, 0, 1, 50), entry(1, 2, 3, 50), entry(2, 50, 51, 52)];
        let mut found = Vec::new();

        assert!(AbortedTransaction::collect(all, Offset::ZERO, Offset::new(10), &mut found));
        assert_eq!(found, all[..2]);
    }

    #[test]
    fn only_the_high_byte_of_the_version_is_checked() {
        let with_version = |version: [u8; 2]| {
            let mut bytes = entry(1, 2, 3, 4).encode();
            bytes[..2].copy_from_slice(&version);
            AbortedTransaction::decode(&bytes, 68)
        };
        for accepted in [[0, 1], [0x80, 0], [0xff, 0xff]] {
            assert_eq!(with_version(accepted), Ok(entry(1, 2, 3, 4)));
        }
        let error = with_version([1, 0]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "unsupported version in the transaction index entry at byte 68: expected 0, found 256"
        );
    }

    #[test]
    fn trailing_partial_entry_is_ignored() {
        let mut bytes: Vec<u8> = index().iter().flat_map(AbortedTransaction::encode).collect();
        bytes.extend_from_slice(&[7; 4]);
        let read: Result<Vec<_>, _> = AbortedTransaction::decode_all(&bytes).collect();
        assert_eq!(read, Ok(index().to_vec()));
        assert_eq!(
            AbortedTransaction::decode(&bytes[136..], 136),
            Err(AbortedError::Short { at: 136, found: 4 })
        );
    }

    proptest! {
        #![proptest_config(sample::property_config!(128))]

        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            let entries: Vec<_> = AbortedTransaction::decode_all(&bytes).collect();
            prop_assert!(entries.len() <= bytes.len() / AbortedTransaction::LEN);
            for (n, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.is_ok()) {
                let at = n * AbortedTransaction::LEN;
                prop_assert_eq!(&entry.clone().unwrap().encode()[2..], &bytes[at + 2..at + 34]);
            }
        }
    }
}
