//! Removes batches from either end of a log. Each removal of a segment is synced, so that a crash leaves no gap.

use kseg_format::Offset;

use super::checkpoint::Claim;
use super::cursor::Cursors;
use super::{NO_TIME, RollingLog, has_damaged_header, invalid};
#[cfg(doc)]
use crate::Error;
use crate::Result;

impl RollingLog {
    /// Durably deletes the segments whose records are all below `offset`, except the last one. Returns the new first offset.
    ///
    /// If `offset` is the end of the log, an empty segment replaces a last one that is larger than the free disk space, or whose
    /// roll has failed. That needs no free block or inode.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if `offset` is after the end of the log. [`Error::Io`] if a deletion fails. The call can be
    /// repeated then.
    pub fn delete_before(&mut self, offset: Offset) -> Result<Offset> {
        self.check_usable()?;
        if offset > self.next_offset {
            let why = format!("cannot delete before offset {offset}: the log ends at {}", self.next_offset);
            return Err(invalid(&self.dir, &why));
        }

        let free = || self.active.backend.names().available_space(&self.dir);
        let size = self.active.size();
        let is_in_the_way = || self.is_rolling || free().is_some_and(|free| free < size);
        let frees_last = offset == self.next_offset && size > 0 && is_in_the_way();

        // This comes first, because it frees space for the roll.
        self.delete_sealed_before(offset)?;
        if frees_last {
            self.roll_with(|sealed, base| sealed.create_successor(base, sealed.config.clone(), NO_TIME))?;
            self.delete_sealed_before(offset)?;
        }
        Ok(self.offsets().start)
    }

    fn delete_sealed_before(&mut self, offset: Offset) -> Result<()> {
        self.sync_name()?;
        let ends = self.sealed.iter().chain([&self.active]).skip(1);
        let count = ends.take_while(|next| next.base_offset() <= offset).count();

        // This also claims the segments again that a failed call has given up.
        let kept = self.claim.with_sealed(&self.sealed[count..]);
        if count > 0 || kept != self.claim {
            self.claim = kept;
            self.checkpoint.lower(kept)?;
        }

        for _ in 0..count {
            let oldest = &self.sealed[0];
            let path = oldest.path();
            let unlinked = oldest.unlink();
            if oldest.path() != path {
                self.sealed.remove(0);
                self.is_dir_synced = false;
            }

            unlinked?;
            self.sync_name()?;
        }

        // If the disk was too full for the claim, it has space now.
        self.checkpoint.raise(self.claim)
    }

    /// Durably removes the records from `offset` on. The next record gets that offset.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] unless `offset` is the start of a batch or the end of the log, and the errors of
    /// [`read`](Self::read). After [`Error::Io`], reopen the log, which can still have some of the records.
    pub fn truncate_to(&mut self, offset: Offset) -> Result<()> {
        self.check_usable()?;
        if offset == self.next_offset {
            return self.flush();
        }

        let (segment, end) = self.segment_of(offset)?;
        let read = self.find(segment, offset, end)?;
        let first = read.batch_base_offset;
        if first != offset {
            let why = format!("cannot truncate to offset {offset}: its batch starts at {first}");
            return Err(invalid(&self.dir, &why));
        }

        let earlier = self.sealed.partition_point(|sealed| sealed.base_offset() < segment.base_offset());
        let kept = Claim::new(&self.sealed[..earlier], segment, read.position, offset);
        let is_durable = offset <= self.claim.end;
        drop(read);

        self.is_truncating = true;
        self.cursors = Cursors::new();
        self.sync_name()?;
        if is_durable {
            self.claim = kept;
            self.checkpoint.lower(kept)?;
        }

        while self.active.base_offset() > offset {
            self.active.unlink()?;
            self.active.backend.names().sync_dir(&self.dir)?;
            self.active = self.sealed.pop().expect("a segment contains the offset");
        }

        self.active.activate()?;
        self.active.truncate_to(offset, NO_TIME)?;
        self.active.flush(false)?;
        self.next_offset = offset;
        self.is_rolling = has_damaged_header(&self.active, offset)?;
        self.is_truncating = false;

        // A lookup cannot pass a damaged header, so new batches go to another segment.
        if self.is_rolling {
            self.roll()?;
        }
        self.flush()?;
        self.save_resume_point()
    }
}
