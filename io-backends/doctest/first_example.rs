use std::path::Path;
use kseg_io_backends::{Gather, open, open_appender};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let backend = open("std")?; // or "uring+direct", "mmap", "memory"
    let path = Path::new("events.txt");

    // Write.
    let file = open_appender(&*backend, path)?; // creates the file, or continues at its end
    let range = file.append("started\n".as_bytes().into())?; // readable now
    file.append(Gather::from_vec(vec![b'.'; 100]))?; // takes a Vec<u8> without a copy
    file.flush()?; // durable now
    println!("wrote bytes {range:?}");
    drop(file); // removes preallocated space; call `seal` first to see an error

    // Reopen and read.
    let file = open_appender(&*backend, path)?;
    let mut line = [0; 8];
    let count = file.read_at(&mut line, range.start)?;
    assert_eq!(&line[..count], b"started\n");

    // Free the end of the file. `backend.names().remove(path)` frees all of it.
    file.truncate(range.end)?;
    Ok(())
}
