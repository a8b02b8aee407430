//! A small record that is overwritten in place, such as the durable end of a log.
//!
//! The file has two slots of one sector each. A write changes the older slot, so it needs no free space, and a concurrent
//! reader or a damaged sector still finds the other one. `docs/on-disk-format.md` describes the format.
//!
//! An owner uses the record as evidence that may lag behind its data, but never claims more than is durable:
//!
//! | Event | Call | Cost |
//! |---|---|---|
//! | Data has been synced | [`SlotFile::write`], after that sync | One write. It survives a kill, and the next writeback makes it durable. |
//! | Claimed data is about to be removed | [`SlotFile::store`], before any file changes | One sync |

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use crate::file_limit::FileLimit;
use crate::file_name::FileIdentity;
use crate::{Backend, IoError, Namespace, Op, OpenHow, RawFile, Verdict, write_all};

const MAGIC: [u8; 8] = *b"ksegslot";
const SLOT_LEN: usize = 512;
const FILE_LEN: usize = 2 * SLOT_LEN;
/// The magic, the sequence number and the length of the record.
const HEADER_LEN: usize = 8 + 8 + 2;
const CRC_LEN: usize = 4;
/// A limit on reading a file that something else has taken the place of.
const READ_LEN_MAX: u64 = 4096;

/// The contents of a [`SlotFile`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Slots {
    /// The file is missing, or was [cleared](SlotFile::clear).
    Missing,
    /// The newest intact record.
    Record(Vec<u8>),
    /// The bytes of a file without an intact slot. It is damaged, or has an earlier format and possibly zeros after that.
    Other(Vec<u8>),
}

impl Slots {
    fn of(bytes: Vec<u8>) -> Slots {
        match newest_slot(&bytes) {
            Some((_, record)) => Slots::Record(record.to_vec()),
            None if bytes.is_empty() => Slots::Missing,
            None => Slots::Other(bytes),
        }
    }
}

/// A file with one checksummed record, which is overwritten in place.
#[derive(Debug)]
pub struct SlotFile {
    backend: Arc<dyn Backend>,
    path: PathBuf,
    /// The sequence number of the newest slot. Its parity is the position of that slot.
    sequence: u64,
    /// Open only while the file has two slots.
    file: Option<Arc<dyn RawFile>>,
}

impl SlotFile {
    /// The largest size of a record in bytes.
    pub const RECORD_LEN_MAX: usize = SLOT_LEN - HEADER_LEN - CRC_LEN;

    /// Reads the file at `path`. Another process may be writing it.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is larger than 4 KiB.
    pub fn read(names: &dyn Namespace, path: &Path) -> Result<Slots, IoError> {
        Ok(Slots::of(names.read(path, READ_LEN_MAX)?.unwrap_or_default()))
    }

    /// Works like [`read`](Self::read) for the writer, and keeps the file open for its next write.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn load(&mut self) -> Result<Slots, IoError> {
        let Some(file) = self.open_existing()? else { return Ok(Slots::Missing) };
        let bytes = FileLimit::new(READ_LEN_MAX, 1).read_opened(&*file)?;

        if bytes.len() >= FILE_LEN
            && let Some((sequence, _)) = newest_slot(&bytes)
        {
            self.sequence = sequence;
            self.file = Some(file);
        }
        Ok(Slots::of(bytes))
    }

    /// Returns this writer with another `backend` for its later opens.
    pub fn with_backend(self, backend: Arc<dyn Backend>) -> SlotFile {
        SlotFile { backend, ..self }
    }

    /// Returns the bytes of a new file with `record`.
    pub fn encode(record: &[u8]) -> Vec<u8> {
        [encode_slot(0, record), encode_slot(1, record)].concat()
    }

    /// Creates the only writer of the file at `path`. Does no I/O.
    pub fn new(backend: Arc<dyn Backend>, path: PathBuf) -> SlotFile {
        SlotFile { backend, path, sequence: 0, file: None }
    }

    /// Writes `record` without a sync, and keeps the file open. A missing file is created durably.
    ///
    /// # Errors
    /// After an error, the file has this record or the previous one.
    pub fn write(&mut self, record: &[u8]) -> Result<(), IoError> {
        let file = match &self.file {
            Some(file) => Arc::clone(file),
            None => self.open_or_create(record)?,
        };

        self.write_slot(&*file, record)?;
        self.file = Some(file);
        Ok(())
    }

    /// Returns the file that [`write`](Self::write) has changed, so that the caller can sync it without a lock.
    pub fn written_file(&self) -> Option<Arc<dyn RawFile>> {
        self.file.clone()
    }

    /// Writes `record` durably, and closes the file. Both slots get the record, so that damage cannot bring back an earlier one.
    ///
    /// # Errors
    /// After an error, the file has this record or the previous one.
    pub fn store(&mut self, record: &[u8]) -> Result<(), IoError> {
        // Another program may have removed the open file.
        let kept = self
            .file
            .take()
            .filter(|file| FileIdentity::of(&**file).check_name(self.backend.names(), &self.path).is_ok());
        let file = kept.map_or_else(|| self.open_or_create(record), Ok)?;

        self.write_slot(&*file, record)?;
        self.write_slot(&*file, record)?;
        sync(&*file, false)
    }

    /// Durably empties the file. Unlike an overwrite, that needs no space on a copy-on-write file system.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn clear(&mut self) -> Result<(), IoError> {
        self.release();
        let Some(file) = self.open_existing()? else { return Ok(()) };

        file.submit(Op::SetLen { len: 0 }).wait().result?;
        sync(&*file, true)
    }

    /// Closes the file until the next write.
    pub fn release(&mut self) {
        self.file = None;
    }

    fn open_existing(&self) -> Result<Option<Arc<dyn RawFile>>, IoError> {
        match self.backend.open(&self.path, OpenHow::Write) {
            Err(error) if error.verdict() == Verdict::Absent => Ok(None),
            file => file.map(Some),
        }
    }

    /// Opens the file. If it does not have two slots yet, it durably gets them, with `record`.
    fn open_or_create(&mut self, record: &[u8]) -> Result<Arc<dyn RawFile>, IoError> {
        let file = self.open_existing()?;
        let mut bytes = [0; FILE_LEN];
        let len = file.as_ref().map_or(Ok(0), |file| file.read_at(&mut bytes, 0))?;
        self.sequence = newest_slot(&bytes[..len]).map_or(0, |(sequence, _)| sequence);

        match file {
            Some(file) if len == FILE_LEN => Ok(file),
            Some(file) if len > 0 => {
                // A shorter file grows within its block. Its first sector stays valid until the second one is durable.
                self.sequence += self.sequence % 2;
                self.write_slot(&*file, record)?;
                sync(&*file, true)?;
                Ok(file)
            }
            _ => {
                drop(file);
                self.backend.names().replace(&self.path, &SlotFile::encode(record))?;
                self.sequence = 1;
                self.backend.open(&self.path, OpenHow::Write)
            }
        }
    }

    fn write_slot(&mut self, file: &dyn RawFile, record: &[u8]) -> Result<(), IoError> {
        let sequence = self.sequence.saturating_add(1);
        let position = sequence % 2 * SLOT_LEN as u64;

        write_all(file, position, Bytes::from(encode_slot(sequence, record)).into())?;
        self.sequence = sequence;
        Ok(())
    }
}

fn sync(file: &dyn RawFile, metadata: bool) -> Result<(), IoError> {
    file.submit(Op::Flush { metadata }).wait().result.map(drop)
}

/// Returns the sequence number and the record of the newest intact slot.
fn newest_slot(bytes: &[u8]) -> Option<(u64, &[u8])> {
    bytes.chunks(SLOT_LEN).take(2).filter_map(decode_slot).max_by_key(|(sequence, _)| *sequence)
}

fn encode_slot(sequence: u64, record: &[u8]) -> Vec<u8> {
    assert!(record.len() <= SlotFile::RECORD_LEN_MAX, "a record fits in one sector");

    let mut slot = Vec::with_capacity(SLOT_LEN);
    slot.put_slice(&MAGIC);
    slot.put_u64(sequence);
    slot.put_u16(record.len() as u16);
    slot.put_slice(record);
    slot.put_u32(crc32c::crc32c(&slot));

    slot.resize(SLOT_LEN, 0);
    slot
}

fn decode_slot(slot: &[u8]) -> Option<(u64, &[u8])> {
    let mut fields = slot.strip_prefix(&MAGIC)?;
    let sequence = fields.try_get_u64().ok()?;
    let len = usize::from(fields.try_get_u16().ok()?);
    let (record, mut rest) = fields.split_at_checked(len)?;

    let is_intact = rest.try_get_u32().ok()? == crc32c::crc32c(&slot[..HEADER_LEN + len]);
    is_intact.then_some((sequence, record))
}

#[cfg(all(test, not(loom), feature = "testing"))]
mod tests {
    use super::*;
    use crate::{Loss, MemoryBackend, PowerLoss};

    const PATH: &str = "/mark";

    fn open(disk: Arc<dyn Backend>) -> SlotFile {
        SlotFile::new(disk, PATH.into())
    }

    fn read(disk: &dyn Backend) -> Slots {
        SlotFile::read(disk.names(), PATH.as_ref()).unwrap()
    }

    fn record(bytes: &[u8]) -> Slots {
        Slots::Record(bytes.to_vec())
    }

    #[test]
    fn damage_never_brings_back_a_record_from_before_a_store() {
        let disk = Arc::new(MemoryBackend::new());
        let mut file = open(disk.clone());
        file.write(b"withdrawn").unwrap();
        file.store(b"stored").unwrap();
        file.write(b"newest").unwrap();
        assert_eq!(read(&*disk), record(b"newest"));

        let bytes = disk.names().read(PATH.as_ref(), READ_LEN_MAX).unwrap().unwrap();
        for position in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[position] ^= 1;
            disk.names().write(PATH.as_ref(), &damaged, false).unwrap();

            assert!([record(b"stored"), record(b"newest")].contains(&read(&*disk)), "byte {position}");
        }
    }

    #[test]
    fn a_power_loss_keeps_the_stored_record_or_a_later_one() {
        let disk = Arc::new(PowerLoss::new());
        disk.names().replace(PATH.as_ref(), b"an earlier format").unwrap();

        let mut file = open(disk.clone());
        file.store(&[1]).unwrap();
        file.write(&[2]).unwrap();
        open(disk.clone()).write(&[3]).unwrap();

        assert_eq!(read(&disk.after(Loss::Nothing)), record(&[3]));
        assert_eq!(read(&disk.after(Loss::Everything)), record(&[1]));
        for seed in 0..20 {
            let found = read(&disk.after(Loss::Random(seed)));
            assert!([record(&[1]), record(&[2]), record(&[3])].contains(&found), "seed {seed}");
        }
    }

    #[test]
    fn a_store_creates_a_removed_or_cleared_file_again() {
        let disk = Arc::new(MemoryBackend::new());
        let mut file = open(disk.clone());
        file.write(b"first").unwrap();

        disk.names().remove(PATH.as_ref()).unwrap();
        file.store(b"second").unwrap();
        assert_eq!(read(&*disk), record(b"second"));

        file.clear().unwrap();
        assert_eq!(read(&*disk), Slots::Missing);
        file.write(b"third").unwrap();
        assert_eq!(read(&*disk), record(b"third"));
    }
}
