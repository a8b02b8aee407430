//! The path arguments of a command that accepts several directories.
//!
//! A path counts once, even if it is repeated through a symbolic link or is a partition of a data directory that is
//! also given.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use clap::Args;
use kseg_log::directory::DirKind;

use crate::error::{Error, Result};
use crate::node_dirs;
use crate::rows::{Cell, Rows};
use crate::source::Scan;
use crate::target::Target;

#[derive(Debug, Args)]
pub(crate) struct PathArgs {
    /// Data directories, partition folders or files in them
    #[arg(value_name = "PATH", required_unless_present = "server_properties")]
    paths: Vec<PathBuf>,
    /// Use the log directories and the metadata directory that this file configures, instead of PATH
    #[arg(long, value_name = "FILE", conflicts_with = "paths")]
    pub(crate) server_properties: Option<PathBuf>,
}

/// The distinct paths of a command line.
#[derive(Debug)]
pub(crate) struct Targets {
    pub(crate) found: Vec<Target>,
    /// The paths that could not be read, each with the cause.
    pub(crate) unchecked: Vec<(PathBuf, Error)>,
    /// Whether there is more than one path, so that the output must name them.
    pub(crate) several: bool,
}

impl PathArgs {
    /// Resolves the paths and keeps only `topics`, if there are any. An unreadable path is an error only if it is the only one.
    pub(crate) fn resolve(&self, topics: &[String]) -> Result<Targets> {
        let mut paths = match &self.server_properties {
            Some(file) => node_dirs::of(file)?.all(),
            None => self.paths.clone(),
        };
        let mut seen = HashSet::new();
        paths.retain(|path| seen.insert(identity(path)));
        let (mut found, mut unchecked) = (Vec::new(), Vec::new());
        for path in &paths {
            match Target::resolve(path) {
                Ok(target) => found.push(target),
                Err(error) if paths.len() == 1 => return Err(error),
                Err(error) => unchecked.push((path.clone(), error)),
            }
        }
        // A data directory includes its partitions, so they are not counted again.
        let included: HashSet<_> = (found.iter())
            .filter(|target| paths.len() > 1 && matches!(target, Target::DataDir { .. }))
            .flat_map(Target::partitions)
            .filter(|partition| partition.kind == DirKind::Current)
            .map(|partition| identity(&partition.path))
            .collect();
        found.retain(
            |target| !matches!(target, Target::Partition(p) if included.contains(&identity(&p.path))),
        );
        let several = found.len() + unchecked.len() > 1;
        // A topic that is not found may be in an unreadable directory.
        if unchecked.is_empty()
            && let Some(topic) =
                topics.iter().find(|topic| !found.iter().any(|target| target.has_topic(topic)))
        {
            let others = if several { ", and neither do the other paths" } else { "" };
            return Err(Error::invalid(found[0].path(), format!("contains no topic {topic:?}{others}")));
        }
        found.retain_mut(|target| target.keep_topics(topics));
        Ok(Targets { found, unchecked, several })
    }
}

impl Targets {
    /// Returns the value of the `dir` column for the rows of `target`, if the output has that column.
    pub(crate) fn label(&self, target: &Target) -> Option<String> {
        self.several.then(|| target.path().to_string_lossy().into_owned())
    }

    /// Records the error in `result` and returns `None`. With a single path, returns the error instead.
    pub(crate) fn check<T>(&mut self, target: &Target, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if self.several => {
                self.unchecked.push((target.path().to_owned(), error));
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Flushes `rows` and reports the unreadable paths. Returns whether everything was read.
    pub(crate) fn finish(&self, mut rows: Rows, mut scan: Scan) -> Result<bool> {
        if rows.is_json() {
            for (path, error) in &self.unchecked {
                rows.push_in(
                    Some(&path.to_string_lossy()),
                    "unchecked",
                    &[("reason", Cell::Text(&error.to_string()))],
                )?;
            }
        }
        rows.flush()?;
        self.unchecked.iter().for_each(|(_, error)| scan.note(format_args!("not included: {error}")));
        Ok(scan.complete && self.unchecked.is_empty())
    }
}

/// Returns a path that is the same for all spellings of `path` and all symbolic links to it.
fn identity(path: &Path) -> PathBuf {
    path.canonicalize().or_else(|_| std::path::absolute(path)).unwrap_or_else(|_| path.to_owned())
}
