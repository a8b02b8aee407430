//! A FUSE file that records writes and flushes. The loop driver turns each device flush into an `fsync`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, INodeNo, LockOwner, OpenFlags, ReplyAttr,
    ReplyData, ReplyEmpty, ReplyWrite, Request, WriteFlags,
};

use crate::{ACKS, Result};

/// The interval between two device flushes.
pub(crate) struct Epoch {
    /// The position and bytes of each write. The flush that ends the epoch makes them durable.
    pub(crate) writes: Vec<(u64, Vec<u8>)>,
    /// The number of records acknowledged before that flush completed. They must not depend on `writes`.
    pub(crate) acknowledged: u64,
}

enum Event {
    Write(u64, Vec<u8>),
    Flush { acknowledged: u64 },
}

/// Serves `image` as the file `at` while `work` runs. The last epoch ends with the recording.
pub(crate) fn record(image: &str, at: &str, work: impl FnOnce() -> Result) -> Result<Vec<Epoch>> {
    let image = File::options().read(true).write(true).open(image)?;
    let (events, received) = mpsc::channel();
    let device = Device { size: image.metadata()?.len(), image, events };
    File::create(at)?;
    let session = fuser::spawn_mount(device, at, &Config::default())
        .map_err(|error| format!("cannot mount a FUSE file: {error}"))?;
    work()?;
    session.umount_and_join()?;
    let (mut epochs, mut writes) = (Vec::new(), Vec::new());
    for event in received.try_iter().chain([Event::Flush { acknowledged: fs::metadata(ACKS)?.len() }]) {
        match event {
            Event::Write(at, bytes) => writes.push((at, bytes)),
            Event::Flush { acknowledged } => {
                epochs.push(Epoch { writes: std::mem::take(&mut writes), acknowledged })
            }
        }
    }
    Ok(epochs)
}

struct Device {
    image: File,
    size: u64,
    events: Sender<Event>,
}

impl Filesystem for Device {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: self.size,
            blocks: self.size / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            flags: 0,
            blksize: 4096,
        };
        reply.attr(&Duration::from_secs(3600), &attributes);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        at: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut bytes = vec![0; self.size.saturating_sub(at).min(size.into()) as usize];
        match self.image.read_exact_at(&mut bytes, at) {
            Ok(()) => reply.data(&bytes),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        at: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.image.write_all_at(bytes, at).map(|()| self.events.send(Event::Write(at, bytes.to_vec())))
        {
            Ok(Ok(())) => reply.written(bytes.len() as u32),
            _ => reply.error(Errno::EIO),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        // A slow flush gives a writer that does not wait for it time to acknowledge too early.
        std::thread::sleep(Duration::from_millis(2));
        match fs::metadata(ACKS).map(|acks| self.events.send(Event::Flush { acknowledged: acks.len() })) {
            Ok(Ok(())) => reply.ok(),
            _ => reply.error(Errno::EIO),
        }
    }
}
