//! The table of all resume points: the file `kseg-resume` of format 3, and one value of the manifest in format 4.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::{Buf, Bytes};
use kseg_format::Uuid;
use kseg_io_backends::Namespace;
use kseg_io_backends::internal::FileLimit;
use kseg_segment::internal::ResumePoint;

use crate::error::Result;
use crate::own_files::OLD_RESUME_POINTS;

/// The encoded resume points, by topic id and partition.
type Rows = BTreeMap<(Uuid, i32), Bytes>;

const MAGIC: &[u8; 12] = b"ksegrsme\0\0\0\x01";
const LIMIT: FileLimit = FileLimit::new(128 << 20, 8);
/// The flags of a row, and the size of the fields that each adds.
const FIELDS: [(u8, usize); 2] = [(1, ResumePoint::LEN), (4, 33)];

/// Returns the rows of `table`. A damaged one has none.
pub(crate) fn resume_rows(table: &[u8]) -> Rows {
    split(table).unwrap_or_default()
}

fn split(table: &[u8]) -> Option<Rows> {
    let (body, checksum) = table.split_last_chunk()?;
    if crc32c::crc32c(body).to_be_bytes() != *checksum {
        return None;
    }

    let mut rest = body.strip_prefix(MAGIC)?;
    let mut rows = Rows::new();
    while let Some(&flags) = rest.get(20) {
        let key = (Uuid::from_bytes(rest.get_u128().to_be_bytes()), rest.get_i32());
        let fields = FIELDS.iter().filter(|(flag, _)| flags & flag != 0);
        let len = 1 + fields.map(|(_, len)| len).sum::<usize>();
        rows.insert(key, Bytes::copy_from_slice(rest.split_off(..len)?));
    }
    Some(rows)
}

/// Returns the rows of the file in `dir`, if that exists. It is newer than the manifest's table.
pub(crate) fn read_resume_file(names: &dyn Namespace, dir: &Path) -> Result<Option<Rows>> {
    let path = dir.join(OLD_RESUME_POINTS);
    let Some(stat) = names.stat(&path)? else { return Ok(None) };
    let table = if stat.len > LIMIT.size_max { None } else { LIMIT.read(names, &path)? };
    Ok(Some(resume_rows(&table.unwrap_or_default())))
}
