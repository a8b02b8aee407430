//! Reading records, from an open store or from the files of another process's.

pub(crate) mod consumer;
mod positions;
pub(crate) mod read_only;
pub(crate) mod reader;
pub(crate) mod tail;
