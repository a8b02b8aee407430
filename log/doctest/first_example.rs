use kseg_log::{Isolation, Log};

fn main() -> kseg_log::Result<()> {
    let log = Log::open("data/orders-0")?;
    eprint!("{}", log.load_report()); // what recovery found, if anything
    log.append_record(Some(b"table-7"), Some(b"2 coffees"))?; // returns its offset
    log.sync()?; // the record is durable now
    for record in log.records(log.log_start_offset(), Isolation::Committed)? {
        println!("{:?}", record?.value);
    }
    log.close()
}
