//! Finds files that the broker's user cannot open.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::process::Process;
use super::report::{Kind, Report, Severity, quote};
use crate::ui;

const ROOT: u32 = 0;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Access {
    uid: u32,
    gid: u32,
    mode: u32,
    /// The `rwx` bits that a broker needs.
    needed: u32,
}

/// The number of files with each owner and mode, and one example.
#[derive(Default)]
pub(super) struct Owners(BTreeMap<Access, (u64, PathBuf)>);

impl Owners {
    pub(super) fn add(&mut self, path: &Path, metadata: &Metadata, written: bool) {
        let needed = match (metadata.is_dir(), written) {
            (true, _) => 0o7,
            (false, true) => 0o6,
            (false, false) => 0o4,
        };
        let access =
            Access { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() & 0o777, needed };
        self.0.entry(access).or_insert_with(|| (0, path.to_owned())).0 += 1;
    }

    pub(super) fn check(&self, dir: &Path, path: &Path, process: Option<&Process>, report: &mut Report) {
        let (Ok(top), Some((common, _))) =
            (fs::metadata(dir), self.0.iter().max_by_key(|(_, files)| files.0))
        else {
            return;
        };
        let running = process.and_then(|process| process.user.clone());
        let (uid, groups, source) = match running.clone() {
            Some((uid, groups)) => (uid, groups, "runs the broker"),
            None if top.uid() != ROOT => {
                (top.uid(), vec![top.gid()], "owns the directory and presumably runs the broker")
            }
            // A mount point often belongs to root.
            None => {
                (common.uid, vec![common.gid, top.gid()], "owns most files and presumably runs the broker")
            }
        };
        let denies = |access: &Access| {
            let shift = if access.uid == uid { 6 } else { 3 * u32::from(groups.contains(&access.gid)) };
            (access.mode >> shift) & access.needed != access.needed
        };
        let denied: Vec<_> = self.0.iter().filter(|(access, _)| denies(access)).collect();
        if uid == ROOT || denied.is_empty() {
            return;
        }
        // If the user owns no segment, the broker may run as another user.
        let confident =
            running.is_some() || self.0.keys().any(|access| access.uid == uid && access.needed == 0o6);
        let severity = if confident { Severity::Error } else { Severity::Warning };
        let files = ui::count(denied.iter().map(|(_, files)| files.0).sum(), "file");
        let finding =
            report.add(severity, Kind::FileOwner, path, format!("user {uid} lacks access to {files}"));
        finding.evidence(format!("user {uid} {source}")).examples(denied.iter().map(
            |(access, (_, path))| {
                format!(
                    "{} has owner {}:{} and mode {:03o}",
                    path.display(),
                    access.uid,
                    access.gid,
                    access.mode
                )
            },
        ));
        if denied.iter().any(|(access, _)| access.uid != uid) {
            finding.command("as root, restore the owner", format!("chown -RH {uid} {}", quote(path)));
        }
        if denied.iter().any(|(access, _)| (access.mode >> 6) & access.needed != access.needed) {
            finding.command("restore the permissions", format!("chmod -R u+rwX {}", quote(path)));
        }
    }
}
