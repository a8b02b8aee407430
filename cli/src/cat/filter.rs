//! Key and value filters.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::Args;
use kseg_format::Record;
use regex::bytes::Regex;

#[derive(Debug, Args)]
#[command(next_help_heading = "Filters (all must match; null never matches)")]
pub(super) struct Filter {
    /// Print only records with exactly this key
    #[arg(long, value_name = "KEY")]
    key_equals: Option<OsString>,
    /// Print only records whose key contains a match; write binary data as (?-u)\xff
    #[arg(long, value_name = "REGEX")]
    key_regex: Option<Regex>,
    /// Print only records whose value contains this text
    #[arg(long, value_name = "TEXT", value_parser = |text: &str| Regex::new(&regex::escape(text)))]
    value_contains: Option<Regex>,
    /// Print only records whose value contains a match
    #[arg(long, value_name = "REGEX")]
    value_regex: Option<Regex>,
}

impl Filter {
    pub(super) fn matches(&self, record: &Record<'_>) -> bool {
        let test = |regex: &Option<Regex>, bytes: Option<&[u8]>| {
            regex.as_ref().is_none_or(|regex| bytes.is_some_and(|bytes| regex.is_match(bytes)))
        };
        self.key_equals.as_ref().is_none_or(|key| record.key() == Some(key.as_bytes()))
            && test(&self.key_regex, record.key())
            && test(&self.value_contains, record.value())
            && test(&self.value_regex, record.value())
    }
}
