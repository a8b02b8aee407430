//! The simulated machine of the `testing` feature.

use std::time::Duration;

use kseg_store::testing::simulate;
use kseg_store::{Record, TopicConfig};

#[test]
fn retention_follows_the_simulated_clock() {
    simulate(0..3, |machine| {
        let day = Duration::from_secs(86_400);
        let events = machine.open()?.topic_with("events", TopicConfig::new().retention(7 * day))?;
        events.append(Record::new("event"))?.wait()?;

        machine.advance(6 * day);
        assert_eq!(events.read_all()?.count(), 1);

        machine.advance(2 * day);
        assert_eq!(events.read_all()?.count(), 0);
        Ok(())
    });
}
