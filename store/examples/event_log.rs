//! Appends one durable record to `./data` and prints all records. Each run prints one more.

use kseg_store::{Record, Store};

pub(crate) fn main() -> kseg_store::Result<()> {
    let store = Store::open("data")?; // creates, locks and recovers
    let orders = store.topic("orders")?.partition(0)?;
    let offset = orders.append(Record::new("2 coffees").key("table-7"))?.wait()?; // or .await
    println!("offset {offset} is on disk");
    for record in orders.read_all()? {
        println!("{:?}", record?);
    }
    store.close()
}
