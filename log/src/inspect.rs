//! Reading a directory without opening its logs. `verify` and `repair` build on it.

#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod gap;
pub(crate) mod read_only;
pub(crate) mod record_reader;
pub(crate) mod rolling;
