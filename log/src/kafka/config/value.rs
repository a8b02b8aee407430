//! Parsing and printing of configuration values.
//!
//! Numbers and booleans are trimmed before parsing, but keywords are not. This follows Kafka's
//! `ConfigDef.parseType`.

use std::fmt;

use kseg_format::{Codec, TimestampType};

/// A value that a configuration key can have.
pub(crate) trait Value: Sized {
    /// A description of the accepted syntax, for error messages.
    const SHAPE: &'static str;
    fn read(text: &str) -> Option<Self>;
    /// `None` for a key that is not set.
    fn print(&self) -> Option<String>;
}

macro_rules! number {
    ($number:ty, $shape:literal) => {
        impl Value for $number {
            const SHAPE: &'static str = $shape;
            fn read(text: &str) -> Option<Self> {
                text.trim().parse().ok()
            }
            fn print(&self) -> Option<String> {
                // Like Java, this keeps the fraction of 1.0.
                Some(format!("{self:?}"))
            }
        }
    };
}

number!(i32, "a 32-bit integer");
number!(i64, "a 64-bit integer");
number!(f64, "a number");

impl Value for bool {
    const SHAPE: &'static str = "true or false";
    fn read(text: &str) -> Option<Self> {
        text.trim().to_ascii_lowercase().parse().ok()
    }
    fn print(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl<T: Value> Value for Option<T> {
    const SHAPE: &'static str = T::SHAPE;
    fn read(text: &str) -> Option<Self> {
        T::read(text).map(Some)
    }
    fn print(&self) -> Option<String> {
        self.as_ref().and_then(T::print)
    }
}

impl Value for TimestampType {
    const SHAPE: &'static str = "CreateTime or LogAppendTime";
    fn read(text: &str) -> Option<Self> {
        [TimestampType::CreateTime, TimestampType::LogAppendTime].into_iter().find(|kind| kind.name() == text)
    }
    fn print(&self) -> Option<String> {
        Some(self.to_string())
    }
}

/// The mechanisms that remove old records from a log: retention, compaction, both or neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CleanupPolicy {
    /// Whether retention deletes whole segments by age and size.
    pub delete: bool,
    /// Whether compaction removes records superseded by a later record with the same key.
    pub compact: bool,
}

impl CleanupPolicy {
    /// No cleanup, except for segments below the log start offset.
    pub const NONE: CleanupPolicy = CleanupPolicy { delete: false, compact: false };
    /// Retention only. This is the default.
    pub const DELETE: CleanupPolicy = CleanupPolicy { delete: true, compact: false };
    /// Compaction only.
    pub const COMPACT: CleanupPolicy = CleanupPolicy { delete: false, compact: true };
    /// Both compaction and retention.
    pub const COMPACT_AND_DELETE: CleanupPolicy = CleanupPolicy { delete: true, compact: true };
}

impl fmt::Display for CleanupPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.compact, self.delete) {
            (false, false) => "",
            (false, true) => "delete",
            (true, false) => "compact",
            (true, true) => "compact,delete",
        })
    }
}

impl Value for CleanupPolicy {
    const SHAPE: &'static str = "delete, compact, both (comma-separated), or an empty value";
    fn read(text: &str) -> Option<Self> {
        let mut policy = CleanupPolicy::NONE;
        for item in list(text) {
            match item {
                "delete" => policy.delete = true,
                "compact" => policy.compact = true,
                _ => return None,
            }
        }
        Some(policy)
    }
    fn print(&self) -> Option<String> {
        Some(self.to_string())
    }
}

/// The codec used to store client batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CompressionType {
    /// Keeps the codec chosen by the producer.
    Producer,
    /// Stores batches uncompressed.
    Uncompressed,
    /// Stores batches compressed with gzip.
    Gzip,
    /// Stores batches compressed with Snappy.
    Snappy,
    /// Stores batches compressed with LZ4.
    Lz4,
    /// Stores batches compressed with Zstandard.
    Zstd,
}

impl CompressionType {
    const ALL: [(CompressionType, &'static str); 6] = [
        (CompressionType::Producer, "producer"),
        (CompressionType::Uncompressed, "uncompressed"),
        (CompressionType::Gzip, "gzip"),
        (CompressionType::Snappy, "snappy"),
        (CompressionType::Lz4, "lz4"),
        (CompressionType::Zstd, "zstd"),
    ];

    /// Returns the target codec, or `None` to keep the producer's.
    pub fn codec(self) -> Option<Codec> {
        match self {
            CompressionType::Producer => None,
            CompressionType::Uncompressed => Some(Codec::None),
            CompressionType::Gzip => Some(Codec::Gzip),
            CompressionType::Snappy => Some(Codec::Snappy),
            CompressionType::Lz4 => Some(Codec::Lz4),
            CompressionType::Zstd => Some(Codec::Zstd),
        }
    }
}

impl fmt::Display for CompressionType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = Self::ALL.iter().find(|(kind, _)| kind == self).map_or("producer", |(_, name)| name);
        f.write_str(name)
    }
}

impl Value for CompressionType {
    const SHAPE: &'static str = "one of uncompressed, zstd, lz4, snappy, gzip, producer";
    fn read(text: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, name)| *name == text).map(|(kind, _)| *kind)
    }
    fn print(&self) -> Option<String> {
        Some(self.to_string())
    }
}

/// Replicas whose replication is throttled: `partition:broker` items, or all of them (`*`).
///
/// This crate stores the list for a replication layer but does not use it.
///
/// Source: Kafka `ThrottledReplicaListValidator`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThrottledReplicas {
    items: Vec<String>,
}

impl ThrottledReplicas {
    /// Returns the list items, with surrounding whitespace removed.
    pub fn items(&self) -> &[String] {
        &self.items
    }
}

impl fmt::Display for ThrottledReplicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.items.join(","))
    }
}

impl Value for ThrottledReplicas {
    const SHAPE: &'static str = "a list of partition:broker, or *";
    fn read(text: &str) -> Option<Self> {
        let digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        let pair = |item: &str| {
            item.split_once(':').is_some_and(|(partition, broker)| digits(partition) && digits(broker))
        };
        let items: Vec<&str> = list(text).collect();
        let legal = items.iter().all(|item| item.is_empty() || pair(item)) || items.concat() == "*";
        legal.then(|| ThrottledReplicas { items: items.into_iter().map(str::to_owned).collect() })
    }
    fn print(&self) -> Option<String> {
        Some(self.to_string())
    }
}

/// Splits a comma-separated list and trims each item. Blank text has no items.
fn list(text: &str) -> impl Iterator<Item = &str> {
    let text = text.trim();
    text.split(',').map(str::trim).skip(usize::from(text.is_empty()))
}
