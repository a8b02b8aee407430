use std::path::Path;
use kseg_log::{Isolation, Log, OpenOptions};

fn main() -> kseg_log::Result<()> {
    let log = Log::open_unreplicated(Path::new("data/orders-0"), OpenOptions::default())?;
    eprint!("{}", log.load_report()); // what recovery found, if anything
    log.append_record(Some(b"table-7"), Some(b"2 coffees"))?; // returns its offset
    log.sync()?; // the record is durable now
    for record in log.records(log.log_start_offset(), Isolation::Committed)? {
        println!("{:?}", record?.value);
    }
    log.close()
}
