//! Checks that kseg and a real broker lock each other out of a data directory.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::StdBackend;
use kseg_log::{Error, Log, LogDir, LogDirOptions, OpenOptions};

use super::broker::Broker;
use crate::Outcome;

/// Checks that neither a running broker's directory nor one of its partitions can be opened for writing.
pub(super) fn broker_excludes_kseg(broker: &Broker, partition: &str) -> Outcome {
    let data = broker.folder.join("data");
    let attempts = [
        ("LogDir::open_replica", open_dir(&data).map(drop)),
        ("Log::open_replica", open_log(&data.join(partition)).map(drop)),
    ];
    for (call, result) in attempts {
        if !matches!(result, Err(Error::Locked { .. })) {
            return Err(format!("{call} next to a running broker: expected Error::Locked, found {result:?}"));
        }
    }
    println!("broker: a running broker locks out LogDir::open_replica and Log::open_replica");
    Ok(())
}

/// Checks that a stopped broker cannot start while kseg has its directory, or one of its partitions, open.
pub(super) fn kseg_excludes_broker(broker: &mut Broker, partition: &str) -> Outcome {
    let data = broker.folder.join("data");
    let dir = open_dir(&data).map_err(|e| e.to_string())?;
    expect_locked_out(broker, &data, "LogDir")?;
    dir.shutdown().map_err(|e| e.to_string())?;
    drop(dir);

    let log = open_log(&data.join(partition)).map_err(|e| e.to_string())?;
    expect_locked_out(broker, &data, "Log")?;
    log.close().map_err(|e| e.to_string())
}

fn expect_locked_out(broker: &mut Broker, data: &Path, holder: &str) -> Outcome {
    // Closing any descriptor of the file would release a process-associated record lock.
    let lock = data.join(".lock");
    fs::read(&lock).map_err(|e| format!("{}: {e}", lock.display()))?;
    let logged = broker.log().len();
    match broker.start() {
        Ok(()) => Err(format!("the broker started although a {holder} is open")),
        Err(_) if broker.log()[logged..].contains("Failed to acquire lock on file .lock") => {
            println!("broker: an open {holder} locks out the broker");
            Ok(())
        }
        Err(error) => Err(format!("expected a lock conflict with the open {holder}, but {error}")),
    }
}

fn open_dir(path: &Path) -> kseg_log::Result<LogDir> {
    LogDir::open_replica(path, LogDirOptions::new(Arc::new(StdBackend::new())))
}

fn open_log(path: &Path) -> kseg_log::Result<Log> {
    Log::open_replica(path, OpenOptions::new(Arc::new(StdBackend::new())))
}
