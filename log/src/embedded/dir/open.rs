//! Opening a data directory as a store, and building the store's state from its files.

use std::path::Path;
use std::sync::Arc;

use kseg_format::{TopicPartition, Uuid};
use kseg_io_backends::{Backend, DirAnchor};

use super::DirStore;
use super::replay::RepairLog;
use super::resume::trusts_folders;
use crate::embedded::dir_shared::SharedStore;
use crate::embedded::dir_shared::resume::ResumePoints;
use crate::embedded::journal::SharedJournal;
use crate::error::Result;
use crate::formats::manifest::{ManifestWriter, Stored};
use crate::inspect::read_only::snapshot::{DirSnapshot, DirState};
use crate::kafka::config::{ConfigSources, has_broker_files};
use crate::kafka::dir::open::Usage;
use crate::kafka::dir::{LogDir, LogDirOptions};
use crate::kafka::dir_shared::DirShared;
use crate::kafka::dir_shared::policy::{InspectDamage, OnGap, RecoveryMode, SurveySegments};
use crate::kafka::dir_shared::settings::DirSettings;
use crate::runtime::background_error::BackgroundErrors;
use crate::runtime::removals::Removals;
use crate::sync::Mutex;

impl LogDir {
    /// Opens the data directory like [`open`](Self::open), for a program that may have thousands of topics.
    ///
    /// - Segments are [lean](kseg_segment::Segment::lean): index files grow with their entries, and
    ///   [`Log::release_idle_segments`](crate::Log::release_idle_segments) also closes an idle active segment.
    /// - Creating, altering and deleting a topic neither lists the directory nor rewrites a file that has all topics.
    ///   Changes are logged, and merged into `kseg-topics.json` at the latest by the shutdown or the next open.
    /// - The directory gets a manifest of its topics, segments and journal. From then on, however it is opened, the loss
    ///   of one of them causes [`Error::Lost`](crate::Error::Lost).
    /// - The shutdown leaves the unlocked `.lock` file, which the next open could not create on a full disk.
    ///
    /// # Errors
    /// Those of [`open`](Self::open).
    pub fn open_embedded(path: &Path, options: LogDirOptions) -> Result<LogDir> {
        LogDir::open_for_store(path, options, false, None, None)
    }

    /// See [`StoreDir::open_store`](crate::store_api::StoreDir::open_store).
    pub(crate) fn open_for_store(
        path: &Path,
        options: LogDirOptions,
        accept_loss: bool,
        surveyor: Option<&'static dyn SurveySegments>,
        repair: Option<RepairLog<'_>>,
    ) -> Result<LogDir> {
        let sources = ConfigSources::default();
        let on_gap = if accept_loss { OnGap::Fill } else { OnGap::Wait };
        let mode = RecoveryMode { on_gap, surveyor, ..RecoveryMode::default() };
        let locked = LogDir::prepare_with(path, options, &sources, Usage::Embedded, mode, &|names, file| {
            names.lock(file)
        })?;

        let lacks_room = repair.is_some() && locked.0.lacks_room_for_replay()?;
        locked.begin_with(repair.filter(|_| lacks_room))
    }
}

/// The contents of the store's files in a directory that is being opened.
pub(crate) struct StoreFiles {
    stored: Stored,
    /// Whether the directory has a clean shutdown marker.
    has_marker: bool,
    had_altered_topics: bool,
    was_live_copy: bool,
    trusts_folders: bool,
}

impl StoreFiles {
    pub(crate) fn read(
        backend: &dyn Backend,
        path: &Path,
        mut snapshot: DirSnapshot,
        usage: Usage,
    ) -> Result<Self> {
        let has_marker = snapshot.marker().is_some();
        let is_embedded = usage == Usage::Embedded;
        if snapshot.stored.manifest.is_store || (is_embedded && !has_broker_files(backend, path)?) {
            snapshot = snapshot.assume_store(backend)?;
        }

        Ok(StoreFiles {
            has_marker,
            had_altered_topics: snapshot.has_altered_topics(),
            was_live_copy: snapshot.state() == DirState::CopyOfOpen,
            trusts_folders: is_embedded && has_marker && trusts_folders(&snapshot.stored),
            stored: snapshot.stored,
        })
    }

    /// Returns the topic id of a partition whose folder need not be read.
    pub(crate) fn known_id(&self, partition: &TopicPartition) -> Option<Uuid> {
        self.stored.manifest.claimed_id(partition).filter(|_| self.trusts_folders)
    }

    /// Returns the store's state of the directory, and the state that its journal and logs share.
    pub(crate) fn into_state(
        self,
        options: &LogDirOptions,
        path: &Path,
        (anchor, removals): (DirAnchor, Arc<Removals>),
        inspector: Box<dyn InspectDamage>,
        settings: DirSettings,
        errors: &BackgroundErrors,
    ) -> (DirStore, Arc<DirShared>) {
        let StoreFiles { stored, has_marker, had_altered_topics, was_live_copy, trusts_folders } = self;
        let was_sealed = stored.is_sealed;
        let had_damaged_manifest = stored.is_damaged && stored.manifest.is_store;

        let manifest = Arc::new(ManifestWriter::new(options.backend.clone(), path, stored, has_marker));
        let is_store = manifest.is_store();
        let files = SharedStore { resume: ResumePoints::new(), manifest };
        let shared = Arc::new(DirShared::new(path, anchor, removals, inspector, settings, is_store, files));

        let journal = SharedJournal::new(
            options.backend.clone(),
            path,
            options.scheduler.clone(),
            shared.clone(),
            errors.clone(),
        );
        let store = DirStore {
            had_damaged_manifest,
            had_altered_topics,
            was_sealed,
            was_live_copy,
            trusts_folders,
            journal,
            resume_size: Mutex::new(0),
            untouched: Mutex::default(),
            journal_losses: Vec::new(),
        };
        (store, shared)
    }
}
