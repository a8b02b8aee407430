use kseg_format::Batches;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let bytes = std::fs::read("kafka-logs/orders-0/00000000000000000000.log")?;
    let mut scratch = Vec::new(); // decompression buffer, limited to 64 MiB below

    for batch in Batches::new(&bytes) {
        let batch = batch?.verify()?;
        if batch.is_control() {
            continue; // a transaction marker
        }
        for record in batch.records(&mut scratch, 64 << 20)? {
            let record = record?;
            println!("offset {}: {}", record.offset(), record.value().unwrap_or_default().escape_ascii());
        }
    }
    Ok(())
}
