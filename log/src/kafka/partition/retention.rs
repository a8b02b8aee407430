//! Deleting old segments and records. `retention/policy.rs` selects the segments.

pub(crate) mod policy;

use std::sync::Arc;

use kseg_format::Offset;
use kseg_index::{MemoryRegion, TimeIndex};
use kseg_io_backends::{OpenHow, Verdict};
use kseg_segment::{FileKind, Segment, Suffix, file_name};
use tracing::info;

use crate::error::{Error, PolicyReason, Result};
use crate::files::offloaded::Offloaded;
use crate::kafka::partition::retention::policy::{KeepReason, RetentionLimit, SegmentFacts, plan_retention};
use crate::kafka::partition::{Inner, Log, Writer};
use crate::sync::Ordering;

/// The result of a retention pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetentionReport {
    /// Number of segments that were removed.
    pub deleted: usize,
    /// For each limit applied, the base offset of the oldest segment kept and the reason. Use this to find a
    /// segment whose future timestamp blocks retention.
    pub held_back: Vec<(RetentionLimit, Offset, KeepReason)>,
}

/// # Retention
impl Log {
    /// Deletes the segments below the log start offset, and with `apply_limits` those that retention selects.
    pub(crate) fn apply_retention(&self, apply_limits: bool) -> Result<RetentionReport> {
        self.inner.locked_with_sealed(|writer| {
            self.inner.check_writable()?;
            self.inner.settle_swap()?;
            let config = self.inner.config();
            let mut done = RetentionReport::default();
            if config.remote_storage_enable {
                return Ok(done);
            }
            self.inner.delete_below_start(writer, &mut done)?;
            // Only its store knows which segments of an offloaded partition are archived.
            let marker = self.inner.dir.join(Offloaded::FILE_NAME);
            let has_limit = config.retention_ms >= 0 || config.retention_bytes >= 0;
            if apply_limits
                && config.cleanup_policy.delete
                && has_limit
                && self.inner.backend.names().stat(&marker)?.is_none()
            {
                let total = self.inner.segments().size();
                let by_size = RetentionLimit::Size { total, limit: config.retention_bytes };
                self.inner.retain(writer, by_size, &mut done)?;

                let now_ms = self.inner.clock.now_ms();
                let by_time = RetentionLimit::Time { now_ms, limit_ms: config.retention_ms };
                self.inner.retain(writer, by_time, &mut done)?;
            }
            Ok(done)
        })
    }

    /// Deletes the records below `offset`, or below the high watermark if it is `None`. Returns the new log
    /// start offset.
    ///
    /// The records become unreadable immediately. Later retention passes free the space in whole segments.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `offset` is negative or above the high watermark. [`Error::Policy`] for
    /// a Kafka internal topic, a tiered topic, or if `cleanup.policy` is `compact` without `delete`.
    ///
    /// Source: Kafka `Partition.deleteRecordsOnLeader`, `ReplicaManager.deleteRecordsOnLocalLog`.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::Offset;
    ///
    /// // The log holds "a", "b" and "c" at offsets 0 to 2.
    /// log.advance_high_watermark(log.log_end_offset());
    /// log.delete_records_before(Some(Offset::new(2)))?;
    /// assert_eq!(log.log_start_offset(), Offset::new(2));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn delete_records_before(&self, offset: Option<Offset>) -> Result<Offset> {
        let log = &self.inner;
        log.check_deletable()?;

        let end = offset.unwrap_or_else(|| self.high_watermark());
        if log.has_waiting_records_before(end) {
            return self.delete_records_before_durable(end);
        }

        log.locked(|writer| {
            let marks = log.marks();
            let high_watermark = marks.high_watermark.offset;
            let offset = offset.unwrap_or(high_watermark);
            if offset < Offset::ZERO {
                return Err(log.out_of_range(offset, marks.log_start, high_watermark));
            }
            log.increment_log_start(writer, offset)?;
            log.tolerate_full_disk(log.recorder.start_raised(log))?;
            Ok(log.marks().log_start)
        })
    }
}

impl Inner {
    /// Fails if the topic does not allow deleting records by offset.
    pub(crate) fn check_deletable(&self) -> Result<()> {
        self.check_not_tiered()?;
        let policy = self.config().cleanup_policy;
        let reason = if self.partition.is_internal() {
            Some(PolicyReason::InternalTopic)
        } else {
            (policy.compact && !policy.delete).then_some(PolicyReason::CompactOnly)
        };
        if let Some(reason) = reason {
            return Err(Error::Policy { dir: self.dir.clone(), reason });
        }
        Ok(())
    }

    /// Deletes the segments below the log start offset.
    pub(super) fn delete_below_start(
        self: &Arc<Self>,
        writer: &mut Writer,
        done: &mut RetentionReport,
    ) -> Result<()> {
        if self.needs_space_of_active() {
            self.roll_for_deletion(writer)?;
        }
        self.retain(writer, RetentionLimit::StartOffset(self.marks().log_start), done)
    }

    fn retain(
        self: &Arc<Self>,
        writer: &mut Writer,
        limit: RetentionLimit,
        done: &mut RetentionReport,
    ) -> Result<()> {
        let segments = self.segments();
        let list = segments.as_slice();
        let marks = self.marks();
        let facts = list.iter().enumerate().map(|(n, segment)| {
            let time_ms = match limit {
                RetentionLimit::Time { now_ms, limit_ms } => {
                    self.retention_time(&list[n..], now_ms, limit_ms)?
                }
                _ => 0,
            };
            Ok::<_, Error>(SegmentFacts {
                base_offset: segment.base_offset(),
                end_offset: list.get(n + 1).map_or(marks.log_end.offset, |next| next.base_offset()),
                size: segment.size(),
                last: n + 1 == list.len(),
                time_ms,
            })
        });
        let decision = plan_retention(facts, marks.high_watermark.offset, limit)?;
        if let RetentionLimit::Time { .. } = limit {
            let time_ms = match decision.held_back {
                Some((_, KeepReason::WithinLimit { time_ms: Some(ms) })) => ms,
                _ => i64::MIN,
            };
            self.oldest_retained_ms.store(time_ms, Ordering::Relaxed);
        }
        if let Some((base, why)) = decision.held_back {
            done.held_back.push((limit, base, why));
        }
        let keeps_active = decision.count == list.len() && !self.roll_for_deletion(writer)?;
        let count = decision.count - usize::from(keeps_active);
        if count > 0 {
            let gone = &list[..count];
            let bases: Vec<i64> = gone.iter().map(|s| s.base_offset().get()).collect();
            info!(dir = %self.dir.display(), ?bases, ?limit, "deleting segments");
            self.delete_oldest(writer, gone)?;
        }
        done.deleted += count;
        Ok(())
    }

    /// Returns the time by which the first of `segments` expires. Without replicas, an unreadable one also waits for the next.
    fn retention_time(&self, segments: &[Arc<Segment>], now_ms: i64, limit_ms: i64) -> Result<i64> {
        let mut damaged_ms = i64::MIN;
        for segment in segments {
            let time = match segment.retention_time_ms() {
                Ok(time_ms) if now_ms.saturating_sub(time_ms) > limit_ms => {
                    segment.verified_retention_time_ms()
                }
                indexed => indexed,
            };
            let skips_damage = self.mode.is_only_copy();
            let time =
                time.and_then(
                    |time| if skips_damage { segment.check_largest().map(|()| time) } else { Ok(time) },
                );
            match time.map_err(|error| self.wrap(error)) {
                Err(error) if error.is_damage() && skips_damage => {
                    // The next segment can have older timestamps. A time in the future may be the damage itself.
                    if let Some(known_ms) = self.time_of_damaged(segment)?
                        && known_ms <= now_ms
                    {
                        damaged_ms = damaged_ms.max(known_ms);
                    }
                }
                time => return Ok(time?.max(damaged_ms)),
            }
        }
        Ok(now_ms)
    }

    /// Returns the newest known timestamp of a damaged segment.
    fn time_of_damaged(&self, segment: &Segment) -> Result<Option<i64>> {
        match segment.retention_time_ms().map_err(|error| self.wrap(error)) {
            Err(error) if error.is_damage() => {}
            known => return known.map(Some),
        }

        // The batches cannot confirm the time index, so its last entry is taken as it is.
        let path = self.dir.join(file_name(segment.base_offset(), FileKind::TimeIndex, Suffix::None));
        let index = match self.backend.open(&path, OpenHow::Read) {
            Err(error) if error.verdict() == Verdict::Absent => return Ok(None),
            opened => opened?,
        };
        let entry_len = TimeIndex::<MemoryRegion>::ENTRY_LEN as u64;
        let Some(last) = (index.len()? / entry_len).checked_sub(1) else { return Ok(None) };

        let mut timestamp = [0; 8];
        let read = index.read_at(&mut timestamp, last * entry_len)?;
        Ok((read == timestamp.len()).then(|| i64::from_be_bytes(timestamp)))
    }

    fn delete_oldest(self: &Arc<Self>, writer: &mut Writer, oldest: &[Arc<Segment>]) -> Result<()> {
        // A roll may have replaced an empty active segment in place; that one is no longer in the list.
        let segments = self.segments();
        let gone: Vec<_> = oldest.iter().filter(|segment| segments.contains(segment)).cloned().collect();
        let mut unsaved = None;
        let start = segments.as_slice().get(gone.len()).map(|first| first.base_offset());
        if let Some(start) = start {
            // That snapshot becomes the only record of the producers in the deleted segments.
            unsaved = self.restore_snapshot(writer, start)?;
            if !writer.producers.is_empty() && start >= self.marks().durable {
                self.sync_snapshot(start)?;
            }
            self.increment_log_start(writer, start)?;
            self.need_snapshot_at(writer, start)?;
        }
        self.recorder.before_deleting_segments(self)?;
        self.removing_oldest(|| self.remove_from_start(writer, gone.clone()))?;

        if let (Some(start), Some(bytes)) = (start, unsaved) {
            let saved = self.save_snapshot_in(writer, &gone, start, &bytes);
            self.background_errors.note("producer-snapshot", saved);
        }
        Ok(())
    }

    /// Renames the files of the first segments, which are below the log start, and takes them out of the list.
    fn remove_from_start(self: &Arc<Self>, writer: &mut Writer, mut gone: Vec<Arc<Segment>>) -> Result<()> {
        let segments = self.segments();
        let mut bases: Vec<_> = gone.iter().map(|s| s.base_offset()).collect();
        let without = |bases: &[Offset]| segments.without(|s| bases.binary_search(&s.base_offset()).is_ok());

        let unlinks = gone.iter().any(|segment| segment.rename_may_copy());
        if unlinks {
            // A reader that finds its segment closed retries only if the list has changed.
            *self.segments.write() = Arc::new(without(&bases));
        }
        // A segment whose `.log` file keeps its name stays in the list for the next pass. Otherwise the log start offset would
        // not be checkpointed, and the deleted records would be back after a restart.
        let mut left = 0;
        let renamed = gone.iter().try_for_each(|segment| {
            let before = segment.path();
            let renamed = if unlinks && segment.rename_may_copy() {
                segment.unlink()
            } else {
                match segment.rename(Suffix::Deleted) {
                    // The longer name can need a block of the folder.
                    Err(kseg_segment::Error::Io(error)) if error.verdict() == Verdict::NoSpace => {
                        segment.unlink()
                    }
                    renamed => renamed,
                }
            };
            left += usize::from(segment.path() != before);
            renamed
        });
        gone.truncate(left);
        bases.truncate(left);
        *self.segments.write() = Arc::new(without(&bases));
        self.delete_later(gone, &mut writer.deferred)?;
        self.delete_snapshots_later(&mut writer.producers, &bases, &mut writer.deferred)?;
        if let Some(&last) = bases.last() {
            self.forget_unsynced_rolls(..=last)?;
        }
        renamed.map_err(|e| self.wrap(e))
    }
}
