//! Opening a store's directory with a recovery that can use the analyses of a repair.

use std::path::Path;
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Backend;
use kseg_log::Result;
use kseg_log::internal::files::SegmentClaim;
use kseg_log::internal::repair::{DamagedRange, RepairDir, Repairer, SegmentEnd};

use super::segment::SegmentPlan;
use super::{apply, plan_damaged};
use crate::repair::files::Files;
use crate::repair::overlap;

/// Lets the recovery of a store set aside the inputs of a merged segment, and pass damage whose repair does not fit.
///
/// Call [`KnownDamage::load`](super::KnownDamage::load) for each log.
pub const SURVEYOR: &dyn Repairer = &Surveyor;

#[derive(Debug)]
struct Surveyor;

impl Repairer for Surveyor {
    fn locate(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        base: Offset,
        end: SegmentEnd,
        is_compacted: bool,
    ) -> Result<Vec<DamagedRange>> {
        let (next_base, reached) = match end {
            SegmentEnd::NextBase(next) => (Some(next), next),
            SegmentEnd::AtLeast(reached) => (None, reached),
        };
        let plan =
            SegmentPlan::new(&Files::list(backend, folder)?, base, next_base, reached, &|_| !is_compacted)?;

        let damage =
            plan.damage.into_iter().filter(|damage| damage.is_repairable && !damage.edit.bytes.is_empty());
        Ok(damage.map(|damage| DamagedRange { bytes: damage.edit.bytes, offsets: damage.offsets }).collect())
    }

    fn superseded(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        segments: &[(Offset, u64)],
        claims: &[SegmentClaim],
        is_compacted: bool,
    ) -> Result<Vec<Offset>> {
        overlap::Folder { backend, path: folder, claims, is_compacted, skips_claimed: true }
            .superseded(segments)
    }

    fn before_replay(
        &self,
        dir: RepairDir<'_>,
        buffered: Arc<dyn Backend>,
        partition: &TopicPartition,
    ) -> Result<()> {
        let backend = dir.anchored(buffered);
        let draft = plan_damaged(dir, &backend, partition, true)?;
        apply(dir, &backend, draft.actions)
    }
}
