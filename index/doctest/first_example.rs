use std::{fs, path::Path};
use kseg_index::kseg_format::{Offset, Timestamp};
use kseg_index::{OffsetIndex, TimeIndex};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let segment = Path::new("kafka-logs/orders-0/00000000000000000000.log");
    let base = Offset::new(0); // the number in the file name
    let offsets = OffsetIndex::from_bytes(base, &fs::read(segment.with_extension("index"))?)?;
    let times = TimeIndex::from_bytes(base, &fs::read(segment.with_extension("timeindex"))?)?;

    let offset = times.lookup(Timestamp::new(1_800_000_000_000)).offset;
    println!("{} entries; scan the log file from position {}", offsets.entries(), offsets.lookup(offset).position);
    Ok(())
}
