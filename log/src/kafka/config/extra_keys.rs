//! The topic keys that Kafka 4.4 added. Callers construct [`LogConfig`], so it cannot gain fields for them.

use super::{ConfigError, LogConfig, at_least, between, read};

pub(super) const RECORD_SIZE: &str = "max.decompressed.message.bytes";
pub(super) const COPY_LAG_MS: &str = "remote.copy.lag.ms";
pub(super) const COPY_LAG_BYTES: &str = "remote.copy.lag.bytes";
pub(super) const DEAD_LETTERS: &str = "errors.deadletterqueue.group.enable";

/// The default and the largest value of [`RECORD_SIZE`]. It is the size limit of a Java array.
pub(crate) const RECORD_SIZE_MAX: usize = i32::MAX as usize - 8;

pub(super) const DEFAULTS: [(&str, &str); 4] =
    [(RECORD_SIZE, "2147483639"), (COPY_LAG_MS, "0"), (COPY_LAG_BYTES, "-1"), (DEAD_LETTERS, "false")];

impl LogConfig {
    /// The topic keys that have no field. Parsing checks their values, but a `LogConfig` does not keep them.
    ///
    /// Set them on a topic, and read them with [`ResolvedConfig::get`](crate::config::ResolvedConfig::get). Only
    /// `max.decompressed.message.bytes` has an effect. For a log without a topic, call
    /// [`Log::limit_record_size`](crate::Log::limit_record_size).
    pub const EXTRA_KEYS: &'static [&'static str] = &[RECORD_SIZE, COPY_LAG_MS, COPY_LAG_BYTES, DEAD_LETTERS];
}

pub(super) fn contains(key: &str) -> bool {
    LogConfig::EXTRA_KEYS.contains(&key)
}

/// Checks a setting that has no field.
pub(super) fn check(key: &str, value: &str) -> Result<(), ConfigError> {
    match key {
        RECORD_SIZE => between(key, read(key, value)?, 1, RECORD_SIZE_MAX as i32),
        COPY_LAG_MS | COPY_LAG_BYTES | LogConfig::STORE_MAX_BYTES => {
            at_least(key, read::<i64>(key, value)?, -1)
        }
        DEAD_LETTERS => read::<bool>(key, value).map(drop),
        _ => Err(LogConfig::unknown(key, value)),
    }
}
