//! Writes the stores with marker files that `src/released_data/markers.rs` opens.
//!
//! Copy this file to `archive/examples/` in a checkout of the release, and run it with the output directory of
//! `generate_version_4.rs`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kseg_io_backends::Watched;
use kseg_store::{Record, Store};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> Result {
    let root = std::path::absolute(std::env::args_os().nth(1).ok_or("missing output directory")?)?;
    damaged(&root.join("damaged"))?;
    deleting(&root.join("deleting"))
}

/// Leaves a closed store that has found the damage of offset 10.
fn damaged(path: &Path) -> Result {
    let store = Store::open(path)?;
    let partition = store.topic("events")?.partition(0)?;
    for n in 0..100 {
        partition.append(Record::new(format!("value {n:<500}")))?.wait()?;
        partition.flush_to_segments()?;
    }
    store.close()?;

    let segment = path.join("events-0/00000000000000000000.log");
    let mut bytes = fs::read(&segment)?;
    let position = bytes.windows(9).position(|text| text == b"value 10 ").ok_or("no such record")?;
    bytes[position] ^= 1;
    fs::write(segment, bytes)?;

    let store = Store::open(path)?;
    assert!(store.topic("events")?.partition(0)?.get(10).is_err());
    store.run_maintenance()?;
    Ok(store.close()?)
}

/// Kills the process as soon as it has committed the deletion of a topic.
fn deleting(path: &Path) -> Result {
    let dir = path.to_owned();
    let backend = Watched::new(kseg_io_backends::open("default")?, move |_, _, _: &Path| {
        let mut entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        if entries.any(|entry| entry.file_name().to_string_lossy().starts_with("kseg-deleting-")) {
            Command::new("sh").args(["-c", "kill -KILL $PPID"]).status().expect("a shell");
        }
    });

    let store = Store::builder().custom_backend(Arc::new(backend)).open(path)?;
    for name in ["deleted", "events"] {
        store.topic(name)?.partition(0)?.append(Record::new(name))?.wait()?;
    }
    store.delete_topic("deleted")?;
    Err("the process was not killed".into())
}
