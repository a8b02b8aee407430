//! The producer snapshots in a log's folder.
//!
//! Other programs also name a snapshot after an offset, so a file is identified before it is removed or overwritten:
//!
//! | The file | Is |
//! |---|---|
//! | Has the size that its header states, or is a torn write of zeros | Removed or overwritten |
//! | Has another size, and the version of a snapshot | Renamed to a `.cut` file |
//! | Has neither | Left in place. It is renamed only if the log has producers to store under its name. |

use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_format::producer_snapshot::{ENTRY_LEN, HEADER_LEN};
use kseg_io_backends::{Backend, Kind, OpenHow, Verdict};
use kseg_segment::internal::unused_cut_name;
use kseg_segment::{FileKind, Suffix, file_name};
use tracing::warn;

use crate::error::{Result, refuse_newer};
use crate::file_limits;
use crate::files::segment_names::parse_padded_name;
use crate::kafka::partition::producer_tracking::discard_unsaved;
use crate::kafka::producer::SnapshotStore;

const VERSION: [u8; 2] = 1_i16.to_be_bytes();

/// The writer of a file with the name of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Author {
    Log,
    /// The file may be a damaged snapshot.
    Unknown,
    OtherProgram,
}

/// The snapshot files of one partition directory.
pub(crate) struct Snapshots<'l> {
    backend: &'l dyn Backend,
    dir: &'l Path,
    /// Whether deletions are ignored.
    keeps_files: bool,
}

impl<'l> Snapshots<'l> {
    pub(crate) fn new(backend: &'l dyn Backend, dir: &'l Path) -> Self {
        Snapshots { backend, dir, keeps_files: false }
    }

    /// Makes [`delete`](SnapshotStore::delete) do nothing, so that a reload changes no file.
    pub(super) fn keeping_files(self) -> Self {
        Snapshots { keeps_files: true, ..self }
    }

    pub(super) fn path(&self, offset: Offset, suffix: Suffix) -> PathBuf {
        self.dir.join(file_name(offset, FileKind::Snapshot, suffix))
    }

    /// Identifies the file at `offset` by its header. Returns `None` if it is missing.
    fn author(&self, offset: Offset) -> Result<Option<Author>> {
        let file = match self.backend.open(&self.path(offset, Suffix::None), OpenHow::Read) {
            Err(error) if error.verdict() == Verdict::Absent => return Ok(None),
            // The log could not have used a file that it cannot read.
            Err(error) if error.verdict() == Verdict::Denied => return Ok(Some(Author::Unknown)),
            file => file?,
        };
        let mut header = [0; HEADER_LEN];
        file.read_at(&mut header, 0)?;

        let [first, second, _, _, _, _, count @ ..] = header;
        let is_blank = header == [0; HEADER_LEN];
        let len = file.len()?;
        let has_own_size = len.checked_sub(HEADER_LEN as u64).map_or(len == 0, |entries_len| {
            let stated = u64::from(u32::from_be_bytes(count)) * ENTRY_LEN as u64;
            entries_len == stated || (is_blank && entries_len % ENTRY_LEN as u64 == 0)
        });

        Ok(Some(match has_own_size {
            true => Author::Log,
            false if [first, second] == VERSION => Author::Unknown,
            false => Author::OtherProgram,
        }))
    }

    fn set_aside(&self, offset: Offset) -> Result<()> {
        let (names, path) = (self.backend.names(), self.path(offset, Suffix::None));
        let saved = unused_cut_name(names, &path)?;
        names.rename(&path, &saved)?;

        warn!(from = %path.display(), to = %saved.display(), "renamed, because it is not a valid producer snapshot");
        Ok(())
    }
}

impl SnapshotStore for Snapshots<'_> {
    fn list(&mut self) -> Result<Vec<Offset>> {
        let entries = self.backend.names().list_names(self.dir)?;
        let snapshots = entries.iter().filter(|e| e.kind == Kind::File).filter_map(|e| {
            let name = parse_padded_name(e.name.to_str()?)?;
            (name.kind == FileKind::Snapshot && name.suffix == Suffix::None).then_some(name.offset)
        });
        Ok(snapshots.collect())
    }

    fn read(&mut self, offset: Offset) -> Result<Vec<u8>> {
        // Treat a missing file as empty. It then fails to parse, and the previous snapshot is tried.
        let path = self.path(offset, Suffix::None);
        let bytes = file_limits::SNAPSHOT.read(self.backend.names(), &path)?.unwrap_or_default();
        refuse_newer(&path, &bytes)?;
        Ok(bytes)
    }

    fn write(&mut self, offset: Offset, bytes: &[u8], durable: bool) -> Result<()> {
        let (names, path) = (self.backend.names(), self.path(offset, Suffix::None));
        file_limits::SNAPSHOT.check(&path, bytes.len() as u64)?;
        match self.author(offset)? {
            None | Some(Author::Log) => {}
            // A snapshot without producers only shortens a replay.
            Some(Author::OtherProgram) if bytes.len() == HEADER_LEN => return Ok(()),
            Some(Author::Unknown | Author::OtherProgram) => self.set_aside(offset)?,
        }

        let written = names.write(&path, bytes, durable);
        Ok(written.inspect_err(|error| discard_unsaved(self.backend, &path, error))?)
    }

    fn delete(&mut self, offset: Offset) -> Result<()> {
        if self.keeps_files {
            return Ok(());
        }

        match self.author(offset)? {
            Some(Author::Log) => _ = self.backend.names().remove(&self.path(offset, Suffix::None))?,
            Some(Author::Unknown) => self.set_aside(offset)?,
            Some(Author::OtherProgram) | None => {}
        }
        Ok(())
    }

    fn is_foreign(&mut self, offset: Offset) -> Result<bool> {
        Ok(self.author(offset)? == Some(Author::OtherProgram))
    }

    fn mark_deleted(&mut self, offset: Offset) -> Result<bool> {
        match self.author(offset)? {
            Some(Author::Log) => {}
            Some(Author::Unknown) => return self.set_aside(offset).map(|()| false),
            Some(Author::OtherProgram) | None => return Ok(false),
        }

        let from = self.path(offset, Suffix::None);
        match self.backend.names().rename(&from, &self.path(offset, Suffix::Deleted)) {
            // The longer name can need a block of the folder.
            Err(error) if error.verdict() == Verdict::NoSpace => self.delete(offset).map(|()| false),
            renamed => Ok(renamed.map(|()| true)?),
        }
    }
}
