//! Stops a directory whose journal another program has removed, renamed or replaced.
//!
//! The journal notices that after its next sync, and fails that commit.

use kseg_io_backends::IoError;

use super::SharedJournal;
use super::stalled::first_error;

impl SharedJournal {
    /// Moves the acknowledged records from memory to their segments, and takes the directory offline.
    pub(super) fn stop_after_loss(&self, loss: &IoError) {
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
