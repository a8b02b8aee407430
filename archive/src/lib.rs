#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]

mod archive;
mod attached;
mod blocks;
mod bucket;
mod contents;
mod cursor;
mod error;
mod executor;
#[cfg(any(doc, doctest))]
pub mod guides;
mod manifest;
mod push;
mod read;
mod removal;
mod report;
mod restore;
mod sync;
mod url;
mod verify;
mod window;
mod writer;

pub use archive::{Archive, Progress};
pub use contents::{ArchivedPartition, ArchivedTopic, Contents, RestorePoint};
pub use error::{Error, Result};
pub use push::{PushReport, Pusher};
pub use report::Gap;
pub use restore::{Restore, RestoreReport};
pub use verify::VerifyReport;

/// The items that only other kseg crates use. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::cursor::Cursor;
}

// The crates whose types appear in this crate's signatures.
pub use {kseg_store, object_store};
