//! The loader: gathers the files that all partitions of a directory share, and reads again only those that have changed.
//!
//! A file is parsed when it is first needed. One that is unreadable fails only the callers that need it.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Uuid;
use kseg_format::checkpoint::checkpoint_files::HIGH_WATERMARKS;
use kseg_format::metadata_files::CleanShutdown;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::internal::FileLimit;
use kseg_io_backends::{Backend, Entry, IoError, Kind, OpenHow, RawFile};
use kseg_journal::Journal;
use kseg_journal::internal::{Ending, FILE_NAMES, ending};

use super::rules::with_prefix;
use super::{LOADS, Stamp};
use crate::error::Result;
use crate::error::copy::copy_of;
use crate::file_limits;
use crate::files::config::topic_changes::ChangeLog;
use crate::files::config::topic_lines::TopicLines;
use crate::files::config::topics_file::{Topics, manifest_sequence};
use crate::files::dir_lock;
use crate::files::manifest::{Condition, Overview, Stored};
use crate::files::offset_checkpoint::CHECKPOINTS;
use crate::inspect::read_only::new_topics::{Found, lines_after};
use crate::kafka::config::LogConfig;
use crate::own_files::OLD_RESUME_POINTS;
use crate::own_files::{MANIFEST, OUTDATED_MANIFEST, TOPIC_CHANGES, TOPICS};
use crate::sync::env::OnceLock;

pub(crate) type Offsets = BTreeMap<TopicPartition, Offset>;

#[derive(Clone, Debug, Default)]
pub(super) struct Files {
    pub(super) root: PathBuf,
    pub(super) marker: File<()>,
    pub(super) changes: File<()>,
    pub(super) manifest: File<Stored>,
    /// Read only while `manifest` is missing.
    pub(super) outdated_manifest: File<Stored>,
    pub(super) lines: Arc<TopicLines>,
    /// The manifest that `lines` were read with, if an equal stamp proves equal contents.
    pub(super) lines_stamp: Option<Stamp>,
    /// The error that has kept `lines` from including those of the journal.
    pub(super) lines_error: Option<Arc<IoError>>,
    /// The topics that have records in the frames that `lines` were read from.
    pub(super) used_ids: BTreeSet<Uuid>,
    /// Whether there are `lines` and no writer.
    pub(super) has_idle_lines: bool,
    /// Parsed together with `changes` and `lines`.
    pub(super) topics: File<(Topics, ChangeLog)>,
    pub(super) checkpoints: [File<Offsets>; CHECKPOINTS.len()],
    /// Sorted by name.
    pub(super) listing: Loaded<Entry, ()>,
    /// The end of the journal, if the manifest has the record of a close.
    pub(super) ending: Option<Ending>,
    /// The stamps of the journal's files from before they were read, if they are settled.
    pub(super) journal_stamps: Option<[Stamp; 2]>,
}

/// The open files of a closed store that its next writer continues.
pub(crate) struct KeptFiles {
    pub(crate) manifest: Arc<dyn RawFile>,
    pub(crate) journal: Journal,
}

type File<Parsed> = Loaded<u8, Parsed>;

/// The bytes of a file or the entries of a directory.
#[derive(Clone, Debug)]
pub(super) struct Loaded<Item, Parsed> {
    /// Taken before the read.
    pub(super) stamp: Stamp,
    /// Whether an equal stamp proves equal contents.
    is_settled: bool,
    contents: Result<Option<Arc<Vec<Item>>>, Arc<IoError>>,
    /// `None` if the contents are invalid.
    parsed: Arc<OnceLock<Option<Parsed>>>,
}

impl<Item, Parsed> Default for Loaded<Item, Parsed> {
    fn default() -> Self {
        Loaded::of(None)
    }
}

impl<Item, Parsed> Loaded<Item, Parsed> {
    pub(super) fn of(contents: Option<Vec<Item>>) -> Self {
        Loaded {
            stamp: Stamp::default(),
            is_settled: false,
            contents: Ok(contents.map(Arc::new)),
            parsed: Arc::default(),
        }
    }

    /// Returns the contents, or `None` if the path does not exist.
    pub(super) fn get(&self) -> Result<Option<&[Item]>, IoError> {
        match &self.contents {
            Ok(contents) => Ok(contents.as_deref().map(Vec::as_slice)),
            Err(error) => Err(copy_of(error)),
        }
    }

    /// Parses valid contents once. Invalid ones are parsed again for their error.
    pub(super) fn parse(&self, parse: impl Fn(Option<&[Item]>) -> Result<Parsed>) -> Result<&Parsed> {
        let contents = self.get()?;
        let parsed = self.parsed.get_or_init(|| parse(contents).ok());
        parsed.as_ref().ok_or_else(|| parse(contents).err().expect("the result depends only on the contents"))
    }
}

impl<Item: PartialEq, Parsed> Loaded<Item, Parsed> {
    /// Brings the contents up to date, and returns whether they have changed.
    fn refresh(
        &mut self,
        backend: &dyn Backend,
        path: &Path,
        read: impl FnOnce() -> Result<Option<Vec<Item>>, IoError>,
    ) -> Result<bool, IoError> {
        let stamp = Stamp::of(backend, path)?;
        if self.is_settled && stamp == self.stamp {
            return Ok(false);
        }

        let is_settled = stamp.is_settled();
        let contents = match if stamp.exists() { read() } else { Ok(None) } {
            Ok(contents) => contents,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
            Err(error) if error.is_resource_limit() => return Err(error),
            Err(error) => {
                *self = Loaded { stamp, contents: Err(Arc::new(error)), ..Loaded::default() };
                return Ok(true);
            }
        };

        let has_changed = !self.get().is_ok_and(|known| known == contents.as_deref());
        if has_changed {
            *self = Loaded::of(contents);
        }
        (self.stamp, self.is_settled) = (stamp, is_settled);
        Ok(has_changed)
    }
}

impl<Parsed> File<Parsed> {
    fn read(&mut self, backend: &dyn Backend, path: PathBuf, limit: FileLimit) -> Result<bool, IoError> {
        self.refresh(backend, &path, || limit.read(backend.names(), &path))
    }
}

fn sorted(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    entries
}

fn may_be_partition(entry: &Entry) -> bool {
    entry.kind == Kind::Dir && entry.name.as_encoded_bytes().last().is_some_and(u8::is_ascii_digit)
}

impl Files {
    /// Reads a locked store without its checkpoints, and opens the files that its writer continues.
    ///
    /// Returns `None` if the names show another writer, or if the manifest and the journal show no close. If the overview of that close
    /// applies, it stands for the folders of the partitions.
    pub(super) fn of_closed(
        backend: &Arc<dyn Backend>,
        root: &Path,
        journal_bytes: u64,
    ) -> Option<(Files, KeptFiles, Option<Overview>)> {
        let mut files = Files { root: root.to_owned(), ..Files::default() };
        let mut folders = Vec::new();
        let list = || {
            let mut entries = backend.names().list_names(root)?;
            folders.extend(entries.extract_if(.., |entry| may_be_partition(entry)));
            Ok(Some(sorted(entries)))
        };
        files.listing.refresh(&**backend, root, list).ok()?;
        let signs =
            [CleanShutdown::FILE_NAME, TOPIC_CHANGES, HIGH_WATERMARKS, OUTDATED_MANIFEST, OLD_RESUME_POINTS];
        if signs.iter().any(|name| files.has(name)) {
            return None;
        }

        let path = root.join(MANIFEST);
        let manifest = backend.open(&path, OpenHow::Write).ok()?;
        files
            .manifest
            .refresh(&**backend, &path, || file_limits::MANIFEST.read_opened(&*manifest).map(Some))
            .ok()?;
        files.topics.read(&**backend, root.join(TOPICS), file_limits::TOPICS).ok()?;

        let stored = &files.manifest().ok()?.manifest;
        let close = stored.close.filter(|close| close.is_journal_spent)?;
        let mark = stored.journal?;
        let journal = Journal::resume(Arc::clone(backend), root, mark, journal_bytes).ok()??;
        files.ending = Some(Ending::AtMark);

        let names = folders.iter().map(|folder| folder.name.as_encoded_bytes());
        let checksum = Overview::checksum_of(crc32c::crc32c(files.topics.get().ok()??), names);
        let overview = close.overview.filter(|overview| overview.checksum == checksum);
        if overview.is_none() {
            folders.extend_from_slice(files.entries().ok()?);
            files.listing.contents = Ok(Some(Arc::new(sorted(folders))));
        }
        Some((files, KeptFiles { manifest, journal }, overview))
    }

    /// Reads the files that have changed, and returns whether there were any.
    ///
    /// A writer changes them in the opposite order: it replaces the topics before it removes their changes, and creates a folder
    /// before any file refers to its records.
    pub(super) fn refresh(&mut self, backend: &dyn Backend) -> Result<bool, IoError> {
        let root = &self.root;
        let mut has_changed =
            self.marker.read(backend, root.join(CleanShutdown::FILE_NAME), file_limits::CHECKPOINT)?;
        if self.changes.read(backend, root.join(TOPIC_CHANGES), file_limits::TOPICS)? {
            self.topics.parsed = Arc::default();
            has_changed = true;
        }

        has_changed |= self.manifest.read(backend, root.join(MANIFEST), file_limits::MANIFEST)?;
        let has_new_topics = self.topics.read(backend, root.join(TOPICS), file_limits::TOPICS)?;
        has_changed |= has_new_topics;

        if has_new_topics || self.lines_stamp != Some(self.manifest.stamp) || !self.has_whole_manifest() {
            has_changed |= self.read_lines(backend);
        }
        let root = &self.root;
        let has_idle_lines = !self.lines.text.is_empty() && !dir_lock::is_locked(backend.names(), root);
        has_changed |= std::mem::replace(&mut self.has_idle_lines, has_idle_lines) != has_idle_lines;

        for (file, name) in self.checkpoints.iter_mut().zip(CHECKPOINTS) {
            has_changed |= file.read(backend, root.join(name), file_limits::CHECKPOINT)?;
        }

        has_changed |=
            self.listing.refresh(backend, root, || Ok(Some(sorted(backend.names().list_names(root)?))))?;

        // A writer creates each of these two files before it removes the other. It can do so between a stamp and its read.
        let is_listed = self.has(OUTDATED_MANIFEST) || self.has(MANIFEST);
        if is_listed && matches!(self.manifest.get(), Ok(None)) {
            has_changed |=
                self.outdated_manifest.read(backend, root.join(OUTDATED_MANIFEST), file_limits::MANIFEST)?;
            has_changed |= self.manifest.read(backend, root.join(MANIFEST), file_limits::MANIFEST)?;
        } else if self.outdated_manifest.stamp.exists() {
            self.outdated_manifest = File::default();
            has_changed = true;
        }
        self.compare_with_manifest(backend, has_changed)
    }

    /// Returns whether the manifest is valid, and has not given up its claims.
    fn has_whole_manifest(&self) -> bool {
        self.manifest().is_ok_and(|stored| stored.condition == Condition::Visited)
    }

    /// Reads the lines about topics, and returns whether they have changed.
    fn read_lines(&mut self, backend: &dyn Backend) -> bool {
        let Ok(Stored { manifest, .. }) = self.manifest() else { return false };
        let Found { lines, used, error } = if manifest.is_store || !self.has_whole_manifest() {
            lines_after(backend, &self.root, manifest, self.topics.get().unwrap_or_default())
        } else {
            Found::default()
        };
        self.lines_error = error.map(Arc::new);
        self.used_ids = used;

        let is_reusable = self.lines_error.is_none() && self.manifest.is_settled;
        self.lines_stamp = is_reusable.then_some(self.manifest.stamp);
        let has_changed = *self.lines != lines;
        if has_changed {
            self.lines = Arc::new(lines);
            self.topics.parsed = Arc::default();
        }
        has_changed
    }

    /// Finds the [`ending`](Self::ending). Returns whether that or any file `has_changed`.
    ///
    /// The journal and the topics are read after the manifest, so they contradict it only if it is still unchanged afterwards.
    fn compare_with_manifest(
        &mut self,
        backend: &dyn Backend,
        mut has_changed: bool,
    ) -> Result<bool, IoError> {
        let earlier = self.ending;
        for _ in 0..LOADS {
            self.find_ending(backend, has_changed)?;

            let is_older = self.manifest().is_ok_and(|stored| Some(stored.sequence) < self.listed_sequence());
            let is_contradicted = is_older || self.ending.is_some_and(|ending| ending != Ending::AtMark);
            if !is_contradicted
                || !self.manifest.read(backend, self.root.join(MANIFEST), file_limits::MANIFEST)?
            {
                break;
            }
            (self.ending, self.journal_stamps, has_changed) = (None, None, true);
        }
        Ok(has_changed || self.ending != earlier)
    }

    fn find_ending(&mut self, backend: &dyn Backend, has_changed: bool) -> Result<(), IoError> {
        let manifest = self.manifest().ok().map(|stored| &stored.manifest);
        let closed = manifest.and_then(|manifest| Some((manifest.close?, manifest.journal)));
        let Some((_, mark)) = closed.filter(|(close, mark)| close.is_journal_spent || mark.is_none()) else {
            self.ending = None;
            return Ok(());
        };

        let [first, second] = FILE_NAMES.map(|name| Stamp::of(backend, &self.root.join(name)));
        let stamps = Some([first?, second?]).filter(|stamps| stamps.iter().all(Stamp::is_settled));
        if !has_changed && stamps.is_some() && stamps == self.journal_stamps {
            return Ok(());
        }

        self.ending = Some(match ending(backend, &self.root, mark) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ending::Unknown,
            ending => ending?,
        });
        self.journal_stamps = stamps;
        Ok(())
    }

    /// Returns the sequence number of the manifest that `kseg-topics.json` names.
    pub(super) fn listed_sequence(&self) -> Option<u64> {
        manifest_sequence(self.topics.get().ok()??)
    }

    /// Returns the manifest as it is stored.
    pub(super) fn manifest(&self) -> Result<&Stored> {
        self.manifest.parse(|bytes| Stored::decode(&self.root, bytes))
    }

    /// Returns the outdated manifest as it is stored, if there is no other one.
    pub(super) fn outdated_manifest(&self) -> Result<Option<&Stored>> {
        if self.manifest.get()?.is_some() || self.outdated_manifest.get()?.is_none() {
            return Ok(None);
        }
        self.outdated_manifest.parse(|bytes| Stored::decode(&self.root, bytes)).map(Some)
    }

    pub(super) fn entries(&self) -> Result<&[Entry], IoError> {
        Ok(self.listing.get()?.unwrap_or_default())
    }

    /// Returns the names that start with `prefix`, or none if the directory cannot be listed.
    pub(super) fn names(&self, prefix: &str) -> impl Iterator<Item = &str> {
        with_prefix(self.entries().unwrap_or_default(), prefix).filter_map(|entry| entry.name.to_str())
    }

    /// Returns whether the directory has this entry. A reader of one partition needs no permission to list it.
    pub(super) fn has(&self, name: &str) -> bool {
        self.entries().unwrap_or_default().binary_search_by(|entry| (*entry.name).cmp(name.as_ref())).is_ok()
    }

    pub(super) fn topics(&self) -> Result<&(Topics, ChangeLog)> {
        self.topics.parse(|file| {
            let (topics, log, _) = Topics::parse_with_saved(
                file,
                self.changes.get()?,
                &self.lines,
                &self.root,
                &LogConfig::default(),
            )?;
            Ok((topics, log))
        })
    }

    pub(super) fn checkpoint_file(&self, name: &str) -> &File<Offsets> {
        &self.checkpoints
            [CHECKPOINTS.iter().position(|known| *known == name).expect("the name of a checkpoint")]
    }

    pub(super) fn has_checkpoint_changed(&self, backend: &dyn Backend, name: &str) -> Result<bool, IoError> {
        self.checkpoint_file(name).clone().read(backend, self.root.join(name), file_limits::CHECKPOINT)
    }
}
