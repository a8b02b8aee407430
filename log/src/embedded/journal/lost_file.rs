//! Stops a directory whose journal another program has removed, renamed or replaced.
//!
//! Its commits would still succeed, but neither a replay nor a reader would find them. A task checks both files after each
//! second that had a commit.

use std::sync::Arc;

use kseg_io_backends::{IoError, check_name};
use kseg_journal::{FILE_NAMES, Journal};

use super::SharedJournal;
use super::schedule::Task;
use super::stalled::first_error;

impl SharedJournal {
    pub(super) fn start_file_check(self: &Arc<Self>) {
        let is_on_disk = self.created().is_some_and(|journal| journal.files()[0].as_fd().is_some());
        if is_on_disk && self.begin(Task::CheckFiles) {
            self.spawn("journal-check", Self::check_files);
        }
    }

    fn check_files(self: &Arc<Self>) {
        if let Some(journal) = self.created()
            && let Err(error) = self.check_names(&journal)
        {
            self.stop_after_loss(&error);
        }
        self.end(Task::CheckFiles);
    }

    fn check_names(&self, journal: &Journal) -> Result<(), IoError> {
        let mut files = journal.files().into_iter().zip(FILE_NAMES);
        files.try_for_each(|(file, name)| check_name(self.backend.names(), &*file, &self.dir.join(name)))
    }

    /// Moves the acknowledged records from memory to their segments, and takes the directory offline.
    fn stop_after_loss(&self, loss: &IoError) {
        let _freeing = self.lock_freeing();
        let _applying = self.applying.write();
        // A shutdown removes the files itself.
        if self.is_closed() {
            return;
        }

        let saved = self.flush_touched(None).and_then(first_error).and_then(|()| {
            self.close();
            self.remove_files()
        });
        self.errors.note("journal-check", saved);
        self.shared.health.fail(loss.to_string());
    }
}
