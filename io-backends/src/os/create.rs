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
//! If the group cannot be set, the entry's group gets no more access than everyone else.

use std::cell::Cell;
use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, statat};
use rustix::process::geteuid;

use crate::sync::env::with_local;

/// Extensions of a file that will replace, or holds data from, the file named without the extension.
const DERIVED: [&str; 4] = ["tmp", "cleaned", "swap", "cut"];
/// The number of directory entries inspected, which bounds the cost in a large directory.
const SAMPLE: usize = 16;
const STICKY: u32 = 0o1000;
const SETGID: u32 = 0o2000;

thread_local! {
    static SAMPLING: Cell<Sampling> = const { Cell::new(Sampling::Each) };
}

/// How often the calling thread inspects the peers of its new files.
#[derive(Clone, Copy, Default)]
enum Sampling {
    #[default]
    Each,
    Once,
    /// The result for the directory with this device and inode number.
    Known((u64, u64), Template),
}

/// Runs `work`, whose new files in one directory share one inspection of their peers.
pub fn creating_together<T>(work: impl FnOnce() -> T) -> T {
    struct Restore(Sampling);

    impl Drop for Restore {
        fn drop(&mut self) {
            with_local(&SAMPLING, |sampling| sampling.set(self.0));
        }
    }

    let _restore = Restore(with_local(&SAMPLING, |sampling| sampling.replace(Sampling::Once)));
    work()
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
pub(crate) fn new_file(path: &Path) -> io::Result<Opened> {
    let template = Template::for_entry(path, false)?;
    let mode = template.map_or(0o666, Template::initial_mode);
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(mode).open(path)?;
    let applied = template.map_or_else(|| file.metadata(), |template| template.apply(&file));
    let metadata = applied.inspect_err(|_| drop(fs::remove_file(path)))?;
    Ok(Opened { file, metadata, is_new: true })
}

/// Opens a file with `options`, or creates it.
pub(crate) fn open_or_create(path: &Path, options: &OpenOptions) -> io::Result<Opened> {
    loop {
        match options.open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            opened => return Opened::existing(opened?),
        }
        match new_file(path) {
            // The target of a dangling link is not created.
            Err(_) if path.is_symlink() => return Opened::existing(options.open(path)?),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => return created,
        }
    }
}

/// Creates a directory and its missing ancestors.
pub(crate) fn dir_all(dir: &Path) -> io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.is_dir();
    let missing: Vec<_> = dir.components().as_path().ancestors().take_while(is_missing).collect();
    for (depth, dir) in missing.into_iter().enumerate().rev() {
        match new_dir(dir) {
            // If an ancestor is a file, the next step reports that.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && (depth > 0 || dir.is_dir()) => {}
            created => created?,
        }
    }
    Ok(())
}

fn new_dir(path: &Path) -> io::Result<()> {
    let Some(template) = Template::for_entry(path, true)? else { return fs::create_dir(path) };
    DirBuilder::new().mode(template.initial_mode()).create(path)?;
    let applied = open_dir(path, OFlags::NOFOLLOW).and_then(|dir| template.apply(&dir));
    applied.map(drop).inspect_err(|_| drop(fs::remove_dir(path)))
}

/// Opens `path`, which must be a directory.
pub(crate) fn open_dir(path: &Path, flags: OFlags) -> io::Result<File> {
    Ok(rustix::fs::open(path, flags | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?.into())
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
    fn of(metadata: &Metadata, ignore_umask: bool) -> Self {
        Self { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() & 0o777, ignore_umask }
    }

    /// Returns `None` if the process's defaults apply.
    fn for_entry(path: &Path, is_dir: bool) -> io::Result<Option<Self>> {
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let parent = fs::metadata(dir)?;
        let (shared, user) = (parent.mode() & STICKY != 0, geteuid().as_raw());
        if !is_dir
            && path.extension().is_some_and(|extension| DERIVED.iter().any(|derived| extension == *derived))
            && let Ok(original) = fs::symlink_metadata(path.with_extension(""))
            && original.is_file()
            && (!shared || original.uid() == user)
        {
            return Ok(Some(Self::of(&original, true)));
        }
        if shared {
            return Ok(None);
        }

        let key = (parent.dev(), parent.ino());
        let sampling = if is_dir { Sampling::Each } else { with_local(&SAMPLING, Cell::get) };
        if let Sampling::Known(known, template) = sampling
            && known == key
        {
            return Ok(Some(template));
        }

        let template = Self::of_peers(dir, &parent, is_dir, user)?;
        if !matches!(sampling, Sampling::Each) {
            with_local(&SAMPLING, |sampling| sampling.set(Sampling::Known(key, template)));
        }
        Ok(Some(template))
    }

    /// Returns the most common combination among the peers in `dir`, or else that of `parent`, which is its metadata.
    fn of_peers(dir: &Path, parent: &Metadata, is_dir: bool, user: u32) -> io::Result<Self> {
        // A mounted volume often belongs to root, and the service writes to it through the group.
        let is_volume = parent.uid() == 0 && parent.mode() & 0o022 == 0o020;
        let wanted = if is_dir { FileType::Directory } else { FileType::RegularFile };
        let peers: Vec<Self> = sample(dir, wanted, |uid| is_volume || uid == parent.uid())?
            .into_iter()
            .map(|peer| Self { ignore_umask: peer.uid != user, ..peer })
            .collect();
        let rank = |peer: &Self| (peers.iter().filter(|other| *other == peer).count(), Reverse(peer.mode));
        let model = peers.iter().copied().max_by_key(rank).unwrap_or(Self::of(parent, false));
        let mode = (model.mode | 0o700) & if is_dir { 0o777 } else { 0o666 };
        Ok(Self { mode, ..model })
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

/// Returns the owner and mode of the peers among the first entries of `dir`, or nothing if it may not be listed.
///
/// Stops when one combination has a majority, because the other entries cannot change the most common one.
fn sample(dir: &Path, wanted: FileType, is_peer: impl Fn(u32) -> bool) -> io::Result<Vec<Template>> {
    let mut entries = match open_dir(dir, OFlags::empty()) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(Vec::new()),
        opened => Dir::new(opened?)?,
    };

    let mut candidates = Vec::new();
    for _ in 0..SAMPLE {
        let Some(entry) = entries.next().transpose()? else { break };
        let name = entry.file_name();
        let is_hidden = name.to_bytes().starts_with(b".") || name == c"lost+found";
        if !is_hidden && [wanted, FileType::Unknown].contains(&entry.file_type()) {
            candidates.push(entry);
        }
    }

    let mut found = Vec::new();
    for entry in &candidates {
        // The entry may have been removed concurrently.
        if let Ok(stat) = statat(entries.fd()?, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
            && FileType::from_raw_mode(stat.st_mode) == wanted
            && is_peer(stat.st_uid)
        {
            #[allow(clippy::useless_conversion, reason = "the mode has 16 bits on macOS")]
            let mode = u32::from(stat.st_mode) & 0o777;
            let peer = Template { uid: stat.st_uid, gid: stat.st_gid, mode, ignore_umask: false };
            found.push(peer);
            if 2 * found.iter().filter(|other| **other == peer).count() > candidates.len() {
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
