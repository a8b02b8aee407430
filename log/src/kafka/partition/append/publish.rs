//! Step 5 of an append: publishing the log end offset and the producer state.

use std::ops::Range;
use std::sync::Arc;

use super::{Analysis, AppendInfo, Appended};
use crate::embedded::hooks;
use crate::error::Result;
use crate::kafka::partition::append_cache::AppendCache;
use crate::kafka::partition::flush_timer::FlushPolicy;
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::{Inner, Writer};
use crate::kafka::producer::ProducerUpdate;

impl Inner {
    /// Makes the `written` bytes of the active segment readable, and puts `cache` back for the next append.
    #[inline(always)]
    pub(super) fn publish_append(
        self: &Arc<Self>,
        writer: &mut Writer,
        mut cache: Box<AppendCache>,
        seen: &Analysis,
        written: Range<u64>,
        update: Option<ProducerUpdate>,
    ) -> Result<Appended> {
        writer.appends += 1;
        self.note_append(writer.appends, seen.now_ms);

        let next = seen.last_offset.next();
        let place = LogPosition { segment: cache.active.base_offset(), position: written.end };
        let (unflushed, log_start_offset, was_stable) = {
            let mut marks = self.marks.write();
            marks.set_log_end(next, place);
            marks.refresh_high_watermark();
            cache.set_log_end(next, self);
            (
                next.get().saturating_sub(marks.recovery_point.get()),
                marks.log_start,
                marks.first_unstable.is_none(),
            )
        };
        // A checkpoint that resets the backlog must then see the new log end.
        hooks::after_append(self, written.end - written.start, &mut writer.deferred);

        let committed = self.commit_producers(writer, &cache.active, update, next);
        if let Err(error) = &committed {
            // The marker is already written, so recovery will rebuild its transaction index entry.
            self.fence.set(error);
        }
        let is_stable = was_stable
            && writer.producers.first_unstable().is_none()
            && writer.producers.unlisted_markers_end().is_none();
        if !is_stable && !writer.producers.is_empty() {
            self.high_watermark_moved(writer);
        }
        // Only now, because a committed read must also stop at a transaction that the failure has left open.
        committed?;

        if let FlushPolicy::After(delay_ms) = cache.flush_policy {
            writer.flush_timer.start(self, delay_ms, &mut writer.deferred);
        }
        let flush_due = unflushed >= cache.flush_messages || cache.flush_policy == FlushPolicy::EachAppend;
        writer.cache = Some(cache);
        let durability = (seen.durable || flush_due).then(|| self.register_durability(next));

        let info = AppendInfo {
            first_offset: seen.first_offset,
            last_offset: Some(seen.last_offset),
            max_timestamp: seen.max_timestamp,
            log_append_time: seen.log_append_time,
            log_start_offset,
            size: seen.valid_bytes,
        };
        Ok(Appended { info, durability, flush_due })
    }
}
