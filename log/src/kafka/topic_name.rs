//! Topic names and partition directory names.
//!
//! A directory name encodes the partition and its [`DirKind`]. `-delete` and `-stray` names are limited to
//! 255 bytes, so they may contain only a prefix of the topic name.
//!
//! Source: Kafka `Topic`, `LocalLog.parseTopicPartitionName`, `LocalLog.logDeleteDirName`.

use kseg_format::TopicPartition;

pub use crate::error::CLUSTER_METADATA_TOPIC;
use crate::error::{DirNameError, TOPIC_LEN_MAX, TopicNameError};

/// Longest name of a file or directory, in bytes.
const NAME_LEN_MAX: usize = 255;
/// The name of the subdirectory in which a broker caches the indexes of remote segments.
pub const REMOTE_LOG_INDEX_CACHE: &str = "remote-log-index-cache";

/// The state of a partition directory, encoded in the suffix of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DirKind {
    /// The directory in use for the partition.
    Current,
    /// A directory awaiting deletion.
    Deleted,
    /// A partition that is not assigned to this broker. Its data is kept but not served.
    Stray,
    /// A copy that will replace the current directory when a move completes.
    Future,
}

impl DirKind {
    const SUFFIXED: [DirKind; 3] = [DirKind::Deleted, DirKind::Future, DirKind::Stray];

    /// Returns the directory name suffix, which is empty for [`DirKind::Current`].
    pub fn suffix(self) -> &'static str {
        match self {
            DirKind::Current => "",
            DirKind::Deleted => "-delete",
            DirKind::Stray => "-stray",
            DirKind::Future => "-future",
        }
    }
}

/// Returns the directory name for `partition` in the state `kind`.
///
/// `unique` should be random. It is included as 32 hexadecimal digits, except for [`DirKind::Current`].
/// `-delete` and `-stray` names are shortened to 255 bytes. A `-future` name is not, so it may exceed the
/// file system's limit.
pub fn dir_name(partition: &TopicPartition, kind: DirKind, unique: u128) -> String {
    let TopicPartition { topic, partition } = partition;
    if kind == DirKind::Current {
        return format!("{topic}-{partition}");
    }
    let tail = format!("-{partition}.{unique:032x}{}", kind.suffix());
    let mut kept = topic.len();
    if kind != DirKind::Future {
        kept = kept.min(NAME_LEN_MAX.saturating_sub(tail.len()));
        while !topic.is_char_boundary(kept) {
            kept -= 1;
        }
    }
    format!("{}{tail}", &topic[..kept])
}

/// Parses a partition directory name.
///
/// # Errors
/// [`DirNameError`] if the name is invalid. Kafka refuses to start if a data directory has such a
/// subdirectory.
pub fn parse_dir_name(name: &str) -> Result<(TopicPartition, DirKind), DirNameError> {
    let refuse = |reason| Err(DirNameError { name: name.to_owned(), reason });
    if name.is_empty() {
        return refuse("it is empty");
    }
    if !name.contains('-') {
        return refuse("expected <topic>-<partition>; add a number, such as -0");
    }
    let kind = DirKind::SUFFIXED.into_iter().find(|kind| name.ends_with(kind.suffix()));
    let plain = match kind {
        None => name,
        Some(kind) => {
            let body = &name[..name.len() - kind.suffix().len()];
            if !has_unique_part(body) {
                return refuse("expected <topic>-<partition>.<id> before the suffix");
            }
            // The suffixes contain no dot, so the last dot is in the body.
            name.rsplit_once('.').map_or(name, |(before, _)| before)
        }
    };
    let Some((topic, partition)) = plain.rsplit_once('-') else {
        return refuse("expected <topic>-<partition> before the unique id");
    };
    if topic.is_empty() {
        return refuse("the topic is empty");
    }
    if partition.is_empty() {
        return refuse("the partition is empty");
    }
    let Ok(partition) = partition.parse() else {
        return refuse("the partition is not a 32-bit integer; end the name with a number, such as -0");
    };
    Ok((TopicPartition::new(topic, partition), kind.unwrap_or(DirKind::Current)))
}

/// Returns whether the `name` of a current partition spells its number as kseg does, unlike `t-007` or `t-+7`.
pub(crate) fn is_canonical(name: &str) -> bool {
    let number = name.rsplit('-').next().unwrap_or_default();
    number.bytes().all(|byte| byte.is_ascii_digit()) && (number == "0" || !number.starts_with('0'))
}

/// Whether `body` matches `(\S+)-(\S+)\.(\S+)` as a whole.
fn has_unique_part(body: &str) -> bool {
    let blank = |byte: u8| matches!(byte, b' ' | b'\t' | b'\n' | 0x0b | 0x0c | b'\r');
    let bytes = body.as_bytes();
    if bytes.iter().any(|&byte| blank(byte)) {
        return false;
    }
    // Find the leftmost dash after the first byte, and the rightmost dot before the last byte.
    let dash = bytes.iter().skip(1).position(|&byte| byte == b'-').map(|at| at + 1);
    let dot = bytes[..bytes.len().saturating_sub(1)].iter().rposition(|&byte| byte == b'.');
    matches!((dash, dot), (Some(dash), Some(dot)) if dash + 1 < dot)
}

/// Validates a topic name.
///
/// A name has 1 to 249 characters from `a-z A-Z 0-9 . _ -`, and is not `.`, `..` or
/// [`CLUSTER_METADATA_TOPIC`].
///
/// # Errors
/// Returns the first rule that the name violates.
///
/// Source: Kafka `Topic.validate`, `ControllerApis.createTopics`.
pub fn check_topic_name(name: &str) -> Result<(), TopicNameError> {
    if name.is_empty() {
        return Err(TopicNameError::Empty);
    }
    if name == "." || name == ".." {
        return Err(TopicNameError::Dots { name: name.to_owned() });
    }
    if name == CLUSTER_METADATA_TOPIC {
        return Err(TopicNameError::ClusterMetadata);
    }
    let len = name.chars().count();
    if len > TOPIC_LEN_MAX {
        return Err(TopicNameError::TooLong { len });
    }
    let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    match name.char_indices().find(|(_, c)| !legal(*c)) {
        None => Ok(()),
        Some((at, found)) => Err(TopicNameError::Character { name: name.to_owned(), at, found }),
    }
}

/// Returns whether two topic names are equal when `.` and `_` are treated as the same character. Such topics
/// cannot coexist.
///
/// Source: Kafka `Topic.hasCollision`.
pub fn topic_names_collide(one: &str, other: &str) -> bool {
    let fold = |byte: u8| if byte == b'.' { b'_' } else { byte };
    one.len() == other.len() && one.bytes().map(fold).eq(other.bytes().map(fold))
}

/// Returns the partition of a standalone log whose folder `name` is not that of a partition.
///
/// The topic is valid in Kafka's checkpoint files. Its checksum keeps `events` apart from `events-0` there.
pub fn standalone_partition(name: &std::ffi::OsStr) -> TopicPartition {
    let bytes = name.as_encoded_bytes();
    let legible =
        bytes.iter().take(200).map(|&byte| if byte.is_ascii_alphanumeric() { char::from(byte) } else { '-' });
    TopicPartition::new(format!("{}.{:08x}", String::from_iter(legible), crc32c::crc32c(bytes)), 0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::test_sample as sample;

    const UNIQUE: u128 = 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef;

    fn parsed(name: &str) -> (String, i32, DirKind) {
        let (partition, kind) = parse_dir_name(name).unwrap();
        (partition.topic, partition.partition, kind)
    }

    #[test]
    fn directory_names_are_parsed() {
        assert_eq!(parsed("test_topic-143"), ("test_topic".into(), 143, DirKind::Current));
        let deleted = dir_name(&TopicPartition::new("foo.bar-testtopic", 42), DirKind::Deleted, UNIQUE);
        assert_eq!(parsed(&deleted), ("foo.bar-testtopic".into(), 42, DirKind::Deleted));
    }

    #[test]
    fn invalid_directory_names_are_rejected() {
        for name in [
            "",
            "test_topic1999",
            "test_topic1999.-delete",
            "-1999",
            "test_topic-",
            "test_topic-1999a",
            "non_kafka_dir-delete",
            "lost+found",
            "t-2147483648",
            "t-+",
            "t 1-0.aa-delete",
            "t-.aa-stray",
            "-0.aa-future",
            "t-0.-delete",
            "-delete",
        ] {
            let error = parse_dir_name(name).unwrap_err();
            assert_eq!((error.name.as_str(), error.kafka_name()), (name, "KafkaException"));
        }
    }

    #[test]
    fn deleted_names_are_truncated_to_255_bytes() {
        let short = dir_name(&TopicPartition::new("foo", 3), DirKind::Deleted, UNIQUE);
        assert_eq!(short, "foo-3.0123456789abcdef0123456789abcdef-delete");
        let topic = format!("n{}", "o".repeat(248));
        let long = dir_name(&TopicPartition::new(topic, 5), DirKind::Deleted, 7);
        assert_eq!(long.len(), 255);
        assert_eq!(long, format!("n{}-5.{:032x}-delete", "o".repeat(212), 7));
        assert_eq!(parsed(&long), (format!("n{}", "o".repeat(212)), 5, DirKind::Deleted));
    }

    #[test]
    fn stray_names_are_truncated_but_future_names_are_not() {
        let partition = TopicPartition::new("é".repeat(124), 0);
        assert!(dir_name(&partition, DirKind::Future, 1).len() > 255);
        let stray = dir_name(&partition, DirKind::Stray, 1);
        assert!(stray.len() <= 255 && stray.len() >= 254);
        assert_eq!(parsed(&stray).2, DirKind::Stray);
    }

    #[test]
    fn the_last_dash_divides_topic_and_partition() {
        assert_eq!(parsed("t-+1"), ("t".into(), 1, DirKind::Current));
        assert_eq!(parsed("t-007"), ("t".into(), 7, DirKind::Current));
        assert_eq!(parsed("t--1"), ("t-".into(), 1, DirKind::Current));
        assert_eq!(parsed("a.b-c-2"), ("a.b-c".into(), 2, DirKind::Current));
        assert!(
            parse_dir_name("a.b-c-2.x.y-future").is_err(),
            "cut at the last dot, the partition reads 2.x"
        );
    }

    #[test]
    fn invalid_topic_names_report_the_reason() {
        for name in ["a", "A.b_c-9", "...", &"x".repeat(249)] {
            check_topic_name(name).unwrap();
        }
        assert_eq!(check_topic_name(""), Err(TopicNameError::Empty));
        for name in [".", ".."] {
            assert_eq!(check_topic_name(name), Err(TopicNameError::Dots { name: name.into() }));
        }
        assert_eq!(check_topic_name(&"x".repeat(250)), Err(TopicNameError::TooLong { len: 250 }));
        let error = check_topic_name(CLUSTER_METADATA_TOPIC).unwrap_err();
        assert_eq!(
            (&error, error.kafka_name()),
            (&TopicNameError::ClusterMetadata, "InvalidRequestException")
        );
        let error = check_topic_name("ab/c").unwrap_err();
        assert_eq!(error, TopicNameError::Character { name: "ab/c".into(), at: 2, found: '/' });
        assert!(error.to_string().ends_with("\"ab/c\" has '/' at byte 2"));
        assert_eq!(error.kafka_name(), "InvalidTopicException");
    }

    #[test]
    fn names_that_differ_by_dot_and_underscore_collide() {
        assert!(topic_names_collide("a.b_c", "a_b.c"));
        assert!(!topic_names_collide("a.b", "a-b"));
        assert!(!topic_names_collide("a.b", "a.bc"));
    }

    proptest! {
        #![proptest_config(sample::property_config!(256))]

        #[test]
        fn any_text_is_parsed_or_refused(name in r"[-.a-z0-9 +é]{0,12}(-delete|-stray|-future)?") {
            if let Ok((partition, kind)) = parse_dir_name(&name) {
                prop_assert!(!partition.topic.is_empty() && partition.partition >= 0);
                prop_assert!(name.ends_with(kind.suffix()));
            }
            let _ = check_topic_name(&name);
        }

        #[test]
        fn names_round_trip(topic in "[a-zA-Z0-9._-]{1,249}", number in 0..=i32::MAX, unique in any::<u128>()) {
            prop_assume!(check_topic_name(&topic).is_ok());
            let partition = TopicPartition::new(topic.clone(), number);
            for kind in [DirKind::Current, DirKind::Deleted, DirKind::Stray, DirKind::Future] {
                let (read, found) = parse_dir_name(&dir_name(&partition, kind, unique)).unwrap();
                prop_assert_eq!(found, kind);
                prop_assert_eq!(read.partition, number);
                prop_assert!(partition.topic.starts_with(&read.topic));
            }
        }
    }
}
