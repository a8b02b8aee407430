use std::path::Path;
use kseg_cleaner::kseg_log::{Isolation, Log, LogConfig, OpenOptions};
use kseg_cleaner::{Cleaner, CleanerOptions, Unhindered, kseg_io_backends};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut options = OpenOptions::new(kseg_io_backends::open("default")?);
    options.config = LogConfig::from_pairs([("cleanup.policy", "compact")])?;
    let log = Log::open_unreplicated(Path::new("data/prices-0"), options)?;
    eprint!("{}", log.load_report()); // what recovery found, if anything

    log.append_record(Some(b"coffee"), Some(b"3.20"))?;
    log.append_record(Some(b"coffee"), Some(b"3.50"))?;
    log.sync()?; // commits them: only committed records are compacted
    log.roll(None)?; // and only inactive segments

    let round = Cleaner::new(CleanerOptions::default())?.compact(&log, None, &Unhindered)?;
    println!("{} records became {}", round.stats.records_read, round.stats.records_written);

    for record in log.records(log.log_start_offset(), Isolation::Committed)? {
        println!("{:?}", record?.value); // only 3.50
    }
    Ok(log.close()?) // removes the replaced files
}
