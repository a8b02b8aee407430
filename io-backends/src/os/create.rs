//! Creation of files and directories with the owner and mode of their surroundings.
//!
//! Only an entry that the call created is changed, through its descriptor and before any data is written.
//!
//! The first matching row applies to each new file, lock file and directory:
//!
//! | New entry | Owner, group and mode come from | umask |
//! |---|---|---|
//! | `NAME.tmp`, `.cleaned`, `.swap` or `.cut` | `NAME`, unless it is another user's in a sticky directory | Ignored |
//! | In a sticky directory such as `/tmp` | The process | Applies |
//! | Has peers | The most common combination among the peers | Applies if the peers belong to the current user |
//! | Any other | Its directory | Applies |
//!
//! Peers are the entries of the same type, among the directory's first 16, that belong to the directory's owner. Hidden
//! entries and `lost+found` do not count. If root owns the directory and only its group may also write to it, as is
//! usual for a mounted volume, peers may belong to any user.
//!
//! A thread inspects the peers again only if one chosen peer is gone, or has another owner or mode.
//!
//! If the group cannot be set, the entry's group gets no more access than everyone else.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::PathBuf;

use rustix::fs::{FileType, OFlags};
use rustix::process::geteuid;

use crate::os::located::{Attributes, Link, Located, name_of};
use crate::sync::env::with_local;

/// Extensions of a file that will replace, or holds data from, the file named without the extension.
const DERIVED: [&str; 4] = ["tmp", "cleaned", "swap", "cut"];
/// The number of directory entries inspected, which bounds the cost in a large directory.
const SAMPLE: usize = 16;
const STICKY: u32 = 0o1000;
const SETGID: u32 = 0o2000;

thread_local! {
    static LATEST: Cell<Option<Inspection>> = const { Cell::new(None) };
    static LATEST_OF_DIRS: Cell<OfDirs> = const { Cell::new(OfDirs(None)) };
    static NEW_DIRS: Cell<Option<NewDirs>> = const { Cell::new(None) };
}

/// The latest inspection of subdirectories.
#[derive(Default)]
struct OfDirs(Option<Inspection>);

/// The directories that were created within [`filling_new_dirs`], and got the right owner and mode by themselves. So do their files.
type NewDirs = BTreeMap<PathBuf, Attributes>;

/// Runs `work`, which creates directories and their first files. These files need no search for peers.
pub fn filling_new_dirs<T>(work: impl FnOnce() -> T) -> T {
    struct Restore(Option<NewDirs>);
    impl Drop for Restore {
        fn drop(&mut self) {
            with_local(&NEW_DIRS, |dirs| dirs.set(self.0.take()));
        }
    }

    let _outer = Restore(with_local(&NEW_DIRS, |dirs| dirs.replace(Some(NewDirs::new()))));
    work()
}

fn with_new_dirs<T>(work: impl FnOnce(&mut NewDirs) -> T) -> Option<T> {
    let mut dirs = with_local(&NEW_DIRS, Cell::take)?;
    let result = work(&mut dirs);
    with_local(&NEW_DIRS, |cell| cell.set(Some(dirs)));
    Some(result)
}

/// Returns the attributes of a directory in [`NewDirs`].
pub(crate) fn as_created(dir: &Located<'_>) -> Option<Attributes> {
    with_new_dirs(|dirs| dirs.get(dir.path).copied())?
}

/// Creates a file in such a directory with one call, if that works.
pub(crate) fn in_new_dir(at: &Located<'_>) -> Option<File> {
    let template = Template::of(access_of(&as_created(&at.parent())?), false).for_kind(FileType::RegularFile);
    at.open_with_mode(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, template.mode).ok()
}

/// The result of inspecting the entries of a directory.
struct Inspection {
    template: Template,
    /// A peer with the most common access, or else the first file that got the template.
    witness: Option<Witness>,
}

#[derive(Clone)]
struct Witness {
    name: OsString,
    /// The device and inode number.
    key: (u64, u64),
    access: Access,
}

/// The owner, the group and the permission bits of an entry.
type Access = (u32, u32, u32);

fn access_of(entry: &Attributes) -> Access {
    (entry.uid, entry.gid, entry.mode & 0o777)
}

/// An open file.
pub(crate) struct Opened {
    pub(crate) file: File,
    /// For a new file, this precedes the change of its owner and mode.
    pub(crate) metadata: Metadata,
    pub(crate) is_new: bool,
}

impl Opened {
    pub(crate) fn existing(file: File) -> io::Result<Opened> {
        Ok(Opened { metadata: file.metadata()?, file, is_new: false })
    }
}

/// Creates a file for reading and writing. Fails if the name exists.
pub(crate) fn new_file(at: &Located<'_>) -> io::Result<Opened> {
    let template = Template::for_entry(at, FileType::RegularFile)?;
    let mode = template.map_or(0o666, Template::initial_mode);
    // After a failure, a file in another directory must not become the witness.
    let mut latest = with_local(&LATEST, Cell::take);
    let file = at.open_with_mode(OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, mode)?;
    let applied = template.map_or_else(|| file.metadata(), |template| template.apply(&file));
    let metadata = applied.inspect_err(|_| drop(at.remove_file()))?;

    if let Some(Inspection { witness: witness @ None, .. }) = &mut latest {
        let key = (metadata.dev(), metadata.ino());
        let access = (metadata.uid(), metadata.gid(), metadata.mode() & 0o777);
        *witness = at.path.file_name().map(|name| Witness { name: name.to_owned(), key, access });
    }
    with_local(&LATEST, |cell| cell.set(latest));
    Ok(Opened { file, metadata, is_new: true })
}

/// Opens a file with `flags`, or creates it.
pub(crate) fn open_or_create(at: &Located<'_>, flags: OFlags) -> io::Result<Opened> {
    loop {
        match at.open(flags) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            opened => return Opened::existing(opened?),
        }
        match new_file(at) {
            // The target of a dangling link is not created.
            Err(_) if at.is(FileType::Symlink, Link::Keep) => return Opened::existing(at.open(flags)?),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => return created,
        }
    }
}

/// Creates a directory and its missing ancestors.
pub(crate) fn dir_all(dir: &Located<'_>) -> io::Result<()> {
    if with_new_dirs(|_| ()).is_some() && new_dir(dir).is_ok() {
        return Ok(());
    }

    let is_dir = |dir: &Located<'_>| dir.is(FileType::Directory, Link::Follow);
    let ancestors = dir.path.components().as_path().ancestors().map(|path| dir.with(path));
    let missing =
        Vec::from_iter(ancestors.take_while(|dir| !dir.path.as_os_str().is_empty() && !is_dir(dir)));

    for (depth, dir) in missing.iter().enumerate().rev() {
        match new_dir(dir) {
            // If an ancestor is a file, the next step reports that.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && (depth > 0 || is_dir(dir)) => {}
            created => created?,
        }
    }
    Ok(())
}

fn new_dir(at: &Located<'_>) -> io::Result<()> {
    let Some(template) = Template::for_entry(at, FileType::Directory)? else { return at.create_dir(0o777) };
    at.create_dir(template.initial_mode())?;

    if let Ok(created) = at.attributes(Link::Keep)
        && (created.uid, created.gid, false) == (template.uid, template.gid, template.ignore_umask)
    {
        with_new_dirs(|dirs| dirs.insert(at.path.to_owned(), created));
        return Ok(());
    }
    let applied = at.open(OFlags::DIRECTORY | OFlags::NOFOLLOW).and_then(|dir| template.apply(&dir));
    applied.map(drop).inspect_err(|_| drop(at.remove_dir()))
}

/// The owner and mode for a new entry.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Template {
    uid: u32,
    gid: u32,
    mode: u32,
    ignore_umask: bool,
}

impl Template {
    fn of((uid, gid, mode): Access, ignore_umask: bool) -> Self {
        Self { uid, gid, mode, ignore_umask }
    }

    /// Returns `None` if the process's defaults apply.
    fn for_entry(at: &Located<'_>, kind: FileType) -> io::Result<Option<Self>> {
        let dir = at.parent();
        let is_file = kind == FileType::RegularFile;
        let is_derived = is_file
            && at
                .path
                .extension()
                .is_some_and(|extension| DERIVED.iter().any(|derived| extension == *derived));
        if !is_derived && let Some(template) = Inspection::reuse(&dir, kind) {
            return Ok(Some(template));
        }

        let parent = dir.attributes(Link::Follow)?;
        let is_shared = parent.mode & STICKY != 0;
        if is_derived
            && let Ok(original) = at.with(&at.path.with_extension("")).attributes(Link::Keep)
            && original.kind == kind
            && (!is_shared || original.uid == geteuid().as_raw())
        {
            return Ok(Some(Self::of(access_of(&original), true)));
        }
        if is_shared {
            return Ok(None);
        }
        if is_derived && let Some(template) = Inspection::reuse(&dir, kind) {
            return Ok(Some(template));
        }

        let inspection = Inspection::of(&dir, &parent, kind)?;
        let template = inspection.template;
        Inspection::exchange(kind, Some(inspection));
        Ok(Some(template))
    }

    fn for_kind(self, kind: FileType) -> Self {
        Self { mode: (self.mode | 0o700) & if kind == FileType::Directory { 0o777 } else { 0o666 }, ..self }
    }

    fn initial_mode(self) -> u32 {
        if self.ignore_umask { self.mode & 0o700 } else { self.mode }
    }

    /// Returns the metadata from before the change.
    fn apply(self, file: &File) -> io::Result<Metadata> {
        let created = file.metadata()?;
        let mut mode = if self.ignore_umask { self.mode } else { created.mode() & 0o777 };
        if created.gid() != self.gid && !permitted(fchown(file, None, Some(self.gid)))? {
            // The group bits were meant for another group: this one gets no more than everyone does.
            mode &= 0o707 | (mode & 0o007) << 3;
        }
        if mode != created.mode() & 0o777 {
            permitted(file.set_permissions(Permissions::from_mode(mode | created.mode() & SETGID)))?;
        }
        if created.uid() != self.uid {
            permitted(fchown(file, Some(self.uid), None))?;
        }
        Ok(created)
    }
}

impl Inspection {
    /// Finds the most common access among the peers of this `kind` in `dir`, or else takes that of `parent`, which describes it.
    fn of(dir: &Located<'_>, parent: &Attributes, kind: FileType) -> io::Result<Self> {
        // A mounted volume often belongs to root, and the service writes to it through the group.
        let is_volume = parent.uid == 0 && parent.mode & 0o022 == 0o020;
        let peers = sample(dir, kind, |uid| is_volume || uid == parent.uid)?;
        let rank =
            |access: Access| (peers.iter().filter(|peer| peer.access == access).count(), Reverse(access.2));
        let witness = peers.iter().max_by_key(|peer| rank(peer.access)).cloned();

        let template = match &witness {
            Some(peer) => Template::of(peer.access, peer.access.0 != geteuid().as_raw()),
            None => Template::of(access_of(parent), false),
        };
        Ok(Inspection { template: template.for_kind(kind), witness })
    }

    /// Replaces this thread's latest inspection of entries of this `kind`, and returns it.
    fn exchange(kind: FileType, latest: Option<Inspection>) -> Option<Inspection> {
        match kind {
            FileType::Directory => with_local(&LATEST_OF_DIRS, |cell| cell.replace(OfDirs(latest))).0,
            _ => with_local(&LATEST, |cell| cell.replace(latest)),
        }
    }

    /// Returns the template of this thread's latest inspection, if its witness is in `dir` and unchanged.
    fn reuse(dir: &Located<'_>, kind: FileType) -> Option<Template> {
        if kind == FileType::RegularFile
            && let Some(created) = as_created(dir)
        {
            return Some(Template::of(access_of(&created), false).for_kind(kind));
        }

        let latest = Inspection::exchange(kind, None)?;
        let witness = latest.witness.as_ref()?;
        let found = dir.with(&dir.path.join(&witness.name)).attributes(Link::Keep).ok()?;
        if (found.key(), access_of(&found)) != (witness.key, witness.access) {
            return None;
        }

        let template = latest.template;
        Inspection::exchange(kind, Some(latest));
        Some(template)
    }
}

/// Returns the peers among the first entries of `dir`, or nothing if it may not be listed.
///
/// Stops when one combination has a majority, because the other entries cannot change the most common one.
fn sample(dir: &Located<'_>, wanted: FileType, is_peer: impl Fn(u32) -> bool) -> io::Result<Vec<Witness>> {
    let entries = match dir.entries() {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut candidates = Vec::new();
    for entry in entries.take(SAMPLE) {
        let entry = entry?;
        let name = name_of(&entry);
        let is_hidden = name.as_encoded_bytes().starts_with(b".") || name == "lost+found";
        if !is_hidden && [wanted, FileType::Unknown].contains(&entry.file_type()) {
            candidates.push(name.to_owned());
        }
    }

    let mut found = Vec::<Witness>::new();
    for name in &candidates {
        // The entry may have been removed concurrently.
        if let Ok(peer) = dir.with(&dir.path.join(name)).attributes(Link::Keep)
            && peer.kind == wanted
            && is_peer(peer.uid)
        {
            found.push(Witness { name: name.clone(), key: peer.key(), access: access_of(&peer) });
            if 2 * found.iter().filter(|other| other.access == access_of(&peer)).count() > candidates.len() {
                break;
            }
        }
    }
    Ok(found)
}

/// Returns `false` if the user, the user namespace or the file system does not allow the change.
fn permitted(changed: io::Result<()>) -> io::Result<bool> {
    use ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match changed {
        Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported) => Ok(false),
        changed => changed.map(|()| true),
    }
}
