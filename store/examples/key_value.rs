//! Key-value state that is rebuilt from a compacted topic in `./data`.

use std::collections::BTreeMap;

use kseg_store::{Partition, Record, Store, TopicConfig};

fn load(changes: &Partition) -> kseg_store::Result<BTreeMap<String, String>> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut state = BTreeMap::new();
    let mut reader = changes.read_all()?;
    while let Some(record) = reader.next_ref()? {
        let key = text(record.key().unwrap_or_default());
        match record.value() {
            Some(value) => state.insert(key, text(value)),
            None => state.remove(&key),
        };
    }
    Ok(state)
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let store = Store::open("data")?;
    let changes = store.topic_with("state", TopicConfig::new().compacted(true))?.partition(0)?;
    let runs: u64 = load(&changes)?.get("runs").map_or(Ok(0), |runs| runs.parse())?;

    changes.append(Record::new("yes").key("running"))?.wait()?;
    // A crash keeps both of these changes or neither.
    changes
        .append_all([Record::new((runs + 1).to_string()).key("runs"), Record::tombstone("running")])?
        .wait()?;

    println!("{:?}", load(&changes)?);
    store.run_maintenance()?; // this program exits before background compaction starts
    Ok(store.close()?)
}
