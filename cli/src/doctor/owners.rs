//! Finds files that the broker's user cannot open.
//!
//! Source: Kafka `LogLoader.removeTempFilesAndCollectSwapFiles`, `CheckpointFile.write`, `FileLock`.
//!
//! The check covers each directory, its partition folders and all files in them, the checkpoints, `meta.properties` and
//! `.lock`.
//!
//! The user is that of the running broker, or else the owner of the node's files. A closed parent directory or a read-only mount gets
//! only a note, because a container can mount it differently.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::report::{Kind, Report, Severity, quote};
use crate::ui;

const ROOT: u32 = 0;

/// The `rwx` bits that a broker needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    Enter = 0o1,
    Read = 0o4,
    Write = 0o6,
    Folder = 0o7,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Access {
    uid: u32,
    gid: u32,
    mode: u32,
    need: Need,
}

impl Access {
    fn new(metadata: &Metadata, need: Need) -> Access {
        Access { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() & 0o777, need }
    }

    /// Returns whether the three mode bits at `shift` are sufficient.
    fn grants(&self, shift: u32) -> bool {
        (self.mode >> shift) & self.need as u32 == self.need as u32
    }

    fn denies(&self, user: &User) -> bool {
        let shift = if self.uid == user.uid { 6 } else { 3 * u32::from(user.groups.contains(&self.gid)) };
        user.uid != ROOT && !self.grants(shift)
    }

    fn describe(&self, path: &Path) -> String {
        format!("{} has owner {}:{} and mode {:03o}", path.display(), self.uid, self.gid, self.mode)
    }
}

/// The owners and modes of the files of one target.
pub(super) struct Owners {
    dir: PathBuf,
    target: PathBuf,
    /// The user id and group ids of the running broker.
    running: Option<(u32, Vec<u32>)>,
    /// The number of files with each owner and mode, and one example.
    files: BTreeMap<Access, (u64, PathBuf)>,
}

/// The user that runs the broker.
pub(super) struct User {
    uid: u32,
    groups: BTreeSet<u32>,
    source: &'static str,
    /// False if the user owns no segment, so that the broker may run as another user.
    is_certain: bool,
}

impl User {
    /// Determines the user from the running broker, or else from the files of all of the node's directories.
    pub(super) fn of(node: &[Owners]) -> Option<User> {
        if let Some((uid, groups)) = node.iter().find_map(|owners| owners.running.clone()) {
            return Some(User {
                uid,
                groups: groups.into_iter().collect(),
                source: "runs the broker",
                is_certain: true,
            });
        }
        let owned =
            |uid| node.iter().flat_map(|owners| &owners.files).filter(move |(access, _)| access.uid == uid);
        let count = |uid| owned(uid).map(|(_, files)| files.0).sum::<u64>();
        let candidates = node.iter().filter_map(Owners::candidate).filter(|&(uid, _)| uid != ROOT);
        let (uid, source) = candidates.max_by_key(|&(uid, _)| count(uid))?;
        let groups = owned(uid).map(|(access, _)| access.gid).chain(listed_groups(uid)).collect();
        Some(User {
            uid,
            groups,
            source,
            is_certain: owned(uid).any(|(access, _)| access.need == Need::Write),
        })
    }

    /// Reports a `server.properties` that the user cannot read. The broker may have its own copy.
    pub(super) fn check_settings(&self, path: &Path, report: &mut Report) {
        let Ok(access) = fs::metadata(path).map(|metadata| Access::new(&metadata, Need::Read)) else {
            return;
        };
        if access.denies(self) {
            report
                .add(
                    Severity::Warning,
                    Kind::FileOwner,
                    path,
                    format!("user {} cannot read this file", self.uid),
                )
                .evidence(format!("user {} {}", self.uid, self.source))
                .evidence(access.describe(path))
                .action("if the broker uses this copy, give its user or group read access");
        }
    }

    /// Notes a parent of `dir` that the user cannot enter. A broker in a container has other parents, so it is no finding.
    pub(super) fn check_parents(&self, dir: &Path, report: &mut Report) {
        let dir = dir.canonicalize().unwrap_or_default();
        let closed = dir.ancestors().skip(1).find_map(|parent| {
            let access = Access::new(&fs::metadata(parent).ok()?, Need::Enter);
            access.denies(self).then(|| access.describe(parent))
        });
        if let Some(closed) = closed {
            let text = format!(
                "{closed}, so a broker of user {} can reach {} only through another mount",
                self.uid,
                dir.display()
            );
            report.note("parent-access", text);
        }
    }
}

/// Returns the groups of a user in `/etc/passwd` and `/etc/group`.
fn listed_groups(uid: u32) -> Vec<u32> {
    let [users, groups] =
        ["/etc/passwd", "/etc/group"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let mut users = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let Some(user) = users.find(|fields| fields.len() > 3 && fields[2].parse() == Ok(uid)) else {
        return Vec::new();
    };
    let memberships = groups.lines().filter_map(|line| {
        let mut fields = line.split(':').skip(2);
        let (gid, members) = (fields.next()?, fields.next()?);
        members.split(',').any(|member| member == user[0]).then_some(gid)
    });
    memberships.chain([user[3]]).filter_map(|gid| gid.parse().ok()).collect()
}

impl Owners {
    pub(super) fn new(dir: &Path, target: &Path, running: Option<(u32, Vec<u32>)>) -> Owners {
        Owners { dir: dir.to_owned(), target: target.to_owned(), running, files: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, path: &Path, metadata: &Metadata, need: Need) {
        self.files.entry(Access::new(metadata, need)).or_insert_with(|| (0, path.to_owned())).0 += 1;
    }

    /// Returns the user that this directory suggests, and the reason.
    fn candidate(&self) -> Option<(u32, &'static str)> {
        let owner = fs::metadata(&self.dir).ok()?.uid();
        if owner != ROOT {
            return Some((owner, "owns a data directory and presumably runs the broker"));
        }
        // A mount point often belongs to root.
        let (common, _) = self.files.iter().max_by_key(|(_, files)| files.0)?;
        Some((common.uid, "owns most files of a data directory and presumably runs the broker"))
    }

    pub(super) fn check(&self, user: &User, report: &mut Report) {
        let denied: Vec<_> = self.files.iter().filter(|(access, _)| access.denies(user)).collect();
        if denied.is_empty() {
            return;
        }
        let (uid, path) = (user.uid, &self.target);
        let severity = if user.is_certain { Severity::Error } else { Severity::Warning };
        let files = ui::count(denied.iter().map(|(_, files)| files.0).sum(), "file");
        let finding =
            report.add(severity, Kind::FileOwner, path, format!("user {uid} lacks access to {files}"));
        finding
            .evidence(format!("user {uid} {}", user.source))
            .examples(denied.iter().map(|(access, (_, path))| access.describe(path)));
        if denied.iter().any(|(access, _)| access.uid != uid) {
            finding.command("as root, restore the owner", format!("chown -RH {uid} {}", quote(path)));
        }
        if denied.iter().any(|(access, _)| !access.grants(6)) {
            finding.command("restore the permissions", format!("chmod -R u+rwX {}", quote(path)));
        }
    }
}
