use kseg_repair::kseg_log::Log;
use kseg_repair::{Repair, Verifier, kseg_io_backends};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    Log::open("data/orders-0")?.close()?; // a log to check
    let backend = kseg_io_backends::open("std")?;

    let report = Verifier::new(&*backend).directory("data".as_ref())?;
    for finding in &report.findings {
        println!("{}: {}", finding.path.display(), finding.message);
    }

    let mut plan = Repair::new(backend).plan("data".as_ref())?; // changes nothing
    println!("the repair has {} steps", plan.steps().len());
    plan.apply()?;
    Ok(())
}
