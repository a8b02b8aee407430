// The set-up that the API examples share. Each example includes this file as a module.

use std::sync::Arc;

use kseg_log::append::WriterOptions;
use kseg_log::record::Timestamp;
use kseg_log::{BatchWriter, Log, LogDir, LogDirOptions, OpenOptions};

/// Returns a log in memory with one batch per value. The timestamps are 1000, 2000 and so on.
pub fn log(values: &[&str]) -> kseg_log::Result<Log> {
    let log = Log::open_unreplicated("/data/orders-0", OpenOptions::new(memory()))?;
    let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
    for (n, value) in (1..).zip(values) {
        writer.append(Some(Timestamp::new(n * 1000)), None, Some(value.as_bytes()), &[])?;
        writer.flush()?;
    }
    Ok(log)
}

/// Returns an empty data directory in memory.
pub fn dir() -> kseg_log::Result<LogDir> {
    LogDir::open_unreplicated("/data", LogDirOptions::new(memory()))
}

fn memory() -> Arc<dyn kseg_log::runtime::Backend> {
    kseg_io_backends::open("memory").expect("the memory backend is always available")
}
