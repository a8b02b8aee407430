//! Sequential access to the batches of an archived partition.
//!
//! | Option | Requests after the manifest |
//! |---|---|
//! | `-o N` | Two for the first block, which has about 256 KiB |
//! | `--time` | Two more for the search |
//! | `--follow` | One listing each second, and the manifest when it changes |
//!
//! `URL/events-0` is the newest topic named `events`, and `URL/<topic id>-0` is any topic. Each block is verified before it is printed.
//! `read_committed` also downloads the records before the start position, because an archive has no producer snapshots.

use std::time::{Duration, Instant};

use kseg_archive::internal::Cursor;
use kseg_log::directory::{DirKind, parse_dir_name};

use super::source::Event;
use crate::error::{Error, Result};
use crate::stderr::errln;

/// The time between two checks for a new manifest with `--follow`.
const POLL: Duration = Duration::from_secs(1);

pub(crate) struct Archived {
    pub(crate) cursor: Cursor,
    /// The time of the last check for a new manifest, or `None` without `--follow`.
    polled: Option<Instant>,
}

impl Archived {
    /// Reads the manifest of the archive that holds `URL/TOPIC-PARTITION`.
    pub(crate) fn open(url: &str, follow: bool) -> Result<Archived> {
        let (archive, name) = url.trim_end_matches('/').rsplit_once('/').unwrap_or_default();
        let Ok((id, DirKind::Current)) = parse_dir_name(name) else {
            return Err(Error::Usage(
                "expected URL/TOPIC-PARTITION, such as s3://bucket/prefix/events-0; `kseg archive ls URL` lists the \
                 partitions"
                    .to_owned(),
            ));
        };
        let cursor = Cursor::open(&crate::archive::open(archive)?, id)?;
        cursor.warning().inspect(|warning| errln!("kseg: warning: {warning}"));
        Ok(Archived { cursor, polled: follow.then(Instant::now) })
    }

    /// Returns another reader at the start of the partition, without a request.
    pub(crate) fn fork(&self) -> Archived {
        Archived { cursor: self.cursor.fork(), polled: self.polled }
    }

    pub(crate) fn read(&mut self) -> Result<Option<Event<'_>>> {
        if self.cursor.position() >= self.cursor.range().end
            && self.polled.is_some_and(|at| at.elapsed() >= POLL)
        {
            self.cursor.refresh()?;
            self.polled = Some(Instant::now());
        }
        Ok(self.cursor.next_event()?.map(Event::from))
    }
}
