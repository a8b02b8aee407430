//! The changes that a repair or trim will make, and their descriptions.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{Backend, Held};
use kseg_log::{Error, Result};

use super::action::Action;
use super::directory::Repair;
use super::journal::JournalReplay;

pub(super) const NEWER_FORMAT: &str =
    "it has data with a valid checksum that this release cannot read; use a newer release";

/// The most passes that a repair needs: a replay, the room for a restored segment, and the rest.
const PASSES_MAX: usize = 3;

/// The category of a [`Step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepKind {
    /// The records in an offset range cannot be recovered from this copy. Without a range, the extent is unknown.
    Lost,
    /// A transaction is aborted because its outcome is unknown.
    Aborted,
    /// A segment is rewritten or truncated.
    Rewrite,
    /// An index, snapshot, checkpoint or other side file is rebuilt.
    Rebuild,
    /// A file is renamed to a name that a broker ignores.
    SetAside,
    /// Files are deleted permanently.
    Delete,
    /// Information for the operator. Nothing changes.
    Advice,
    /// A file or partition is left unchanged, because changing it is unsafe or impossible.
    Refused,
}

impl StepKind {
    /// Returns the name in snake case.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Aborted => "aborted",
            Self::Rewrite => "rewrite",
            Self::Rebuild => "rebuild",
            Self::SetAside => "set_aside",
            Self::Delete => "delete",
            Self::Advice => "advice",
            Self::Refused => "refused",
        }
    }
}

/// A planned change or one of its consequences.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Step {
    /// The category.
    pub kind: StepKind,
    /// The affected file or folder.
    pub path: PathBuf,
    /// The affected offsets, if any.
    pub offsets: Option<Range<Offset>>,
    /// A description, without the path and the offsets.
    pub message: String,
}

/// A part of a plan.
#[derive(Debug, Default)]
pub(super) struct Draft {
    pub(super) steps: Vec<Step>,
    pub(super) actions: Vec<Action>,
    pub(super) freed: u64,
    /// The sizes of the segments that are copied.
    pub(super) copies: Vec<u64>,
    /// The size of the largest segment that is rewritten without saving its original.
    pub(super) temporary: u64,
    pub(super) needs_second_pass: bool,
}

impl Draft {
    pub(super) fn note(&mut self, kind: StepKind, path: &Path, message: impl Into<String>) {
        self.range(kind, path, Range::default(), message);
    }

    pub(super) fn range(
        &mut self,
        kind: StepKind,
        path: &Path,
        offsets: Range<Offset>,
        message: impl Into<String>,
    ) {
        let offsets = (!offsets.is_empty()).then_some(offsets);
        self.steps.push(Step { kind, path: path.to_owned(), offsets, message: message.into() });
    }

    pub(super) fn replace(&mut self, path: PathBuf, contents: Vec<u8>, message: impl Into<String>) {
        self.note(StepKind::Rebuild, &path, message);
        self.actions.push(Action::Replace(path, contents));
    }

    pub(super) fn set_aside(&mut self, path: PathBuf, reason: &str) {
        self.note(StepKind::SetAside, &path, format!("rename to a .cut file: {reason}"));
        self.actions.push(Action::SetAside(path));
    }

    pub(super) fn is_refused(&self) -> bool {
        self.steps.iter().any(|step| step.kind == StepKind::Refused)
    }

    /// Returns the lost offsets that are among `offsets`.
    pub(super) fn lost_within(&self, offsets: Range<Offset>) -> Vec<Range<Offset>> {
        let lost = self
            .steps
            .iter()
            .filter(|step| step.kind == StepKind::Lost)
            .filter_map(|step| step.offsets.as_ref());
        let within = lost.map(|lost| lost.start.max(offsets.start)..lost.end.min(offsets.end));
        within.filter(|lost| !lost.is_empty()).collect()
    }

    /// Adds the changes for `path`, or the reason that there are none.
    pub(super) fn merge(&mut self, path: &Path, other: Result<Draft>) {
        match other {
            Ok(other) => {
                self.steps.extend(other.steps);
                self.actions.extend(other.actions);
                self.freed += other.freed;
                self.copies.extend(other.copies);
                self.needs_second_pass |= other.needs_second_pass;
                self.temporary = self.temporary.max(other.temporary);
            }
            Err(Error::Metadata { path, cause }) => self.note(StepKind::Refused, &path, cause),
            Err(error) => self.note(StepKind::Refused, path, error.to_string()),
        }
    }
}

/// Returns the error that becomes a [`StepKind::Refused`] step.
pub(super) fn refuse<T>(path: &Path, cause: impl Into<String>) -> Result<T> {
    Err(Error::Metadata { path: path.to_owned(), cause: cause.into() })
}

/// A list of changes. Unless it is a dry run, it holds the data directory's lock until it is dropped.
#[derive(Debug)]
#[must_use = "nothing changes until the plan is applied"]
pub struct Plan {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) lock: Option<Box<dyn Held>>,
    pub(super) draft: Draft,
    pub(super) replay: Option<JournalReplay>,
    /// The options and the path for the next pass, if the repair needs one.
    pub(super) next_pass: Option<(Repair, PathBuf)>,
}

impl Plan {
    /// Returns the changes and their consequences.
    pub fn steps(&self) -> &[Step] {
        &self.draft.steps
    }

    /// Returns whether there is nothing to apply.
    pub fn is_empty(&self) -> bool {
        self.draft.actions.is_empty() && self.replay.is_none()
    }

    /// Returns whether this plan replays the journal, or makes room for a restored segment. Other damage can be planned only
    /// after that, so the [`steps`](Self::steps) may lack some changes. [`apply`](Self::apply) plans and makes those too.
    pub fn needs_second_pass(&self) -> bool {
        self.next_pass.is_some()
    }

    /// Returns the total size of the files that a trim deletes.
    pub fn freed_bytes(&self) -> u64 {
        self.draft.freed
    }

    /// Returns the minimum free space for the saved originals, one temporary segment and the side files.
    pub fn required_bytes(&self) -> u64 {
        let Draft { copies, temporary, actions, .. } = &self.draft;
        let side_files = actions.iter().map(|action| match action {
            Action::Replace(_, contents) => contents.len() as u64,
            _ => 0,
        });
        copies.iter().chain(copies.iter().max().max(Some(temporary))).copied().chain(side_files).sum()
    }

    /// Makes the changes durably, including those of a [second pass](Self::needs_second_pass), and leaves the plan empty.
    ///
    /// The [`steps`](Self::steps) then also describe the results of a replay, and the second pass.
    ///
    /// # Errors
    /// - [`Error::Metadata`] with the reason for the first [`StepKind::Refused`] step. All other changes have been made.
    /// - Those of [`apply_pass`](Self::apply_pass).
    pub fn apply(&mut self) -> Result<()> {
        self.apply_pass()?;

        let mut passes = 1;
        while let Some((repair, path)) = &self.next_pass {
            if passes == PASSES_MAX {
                self.check_not_refused()?;
                return refuse(path, "the repair is unfinished; run it again");
            }

            let next = repair.plan_while_locked(path)?;
            self.draft.merge(path, Ok(next.draft));
            self.replay = next.replay;
            self.next_pass = next.next_pass;

            self.apply_pass()?;
            passes += 1;
        }

        self.check_not_refused()
    }

    fn check_not_refused(&self) -> Result<()> {
        let mut refused = self.steps().iter().filter(|step| step.kind == StepKind::Refused);
        let Some(first) = refused.next() else { return Ok(()) };

        match refused.count() {
            0 => refuse(&first.path, format!("left unchanged: {}", first.message)),
            more => refuse(&first.path, format!("left unchanged, with {more} more: {}", first.message)),
        }
    }

    /// Makes only the changes that are planned so far, for a caller that reviews each pass. A replay can add
    /// [`steps`](Self::steps) that describe its results.
    ///
    /// Damage remains if a step is [refused](StepKind::Refused), or if the plan [needs a second pass](Self::needs_second_pass).
    /// For that pass, drop this plan and make a new one.
    ///
    /// # Errors
    /// Fails for a dry run, or on an I/O error. After an error or a crash, make and apply a new plan to finish.
    pub fn apply_pass(&mut self) -> Result<()> {
        if self.lock.is_none() {
            return Err(Error::InvalidArgument { what: "a dry run cannot be applied".to_owned() });
        }
        self.draft.actions.drain(..).try_for_each(|action| action.apply(&self.backend))?;
        self.replay.take().map_or(Ok(()), |replay| replay.apply(&self.backend, &mut self.draft))
    }
}
