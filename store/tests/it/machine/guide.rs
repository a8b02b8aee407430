//! The example of the guide's section "Test your recovery".

use kseg_store::testing::{TestResult, simulate};
use kseg_store::{Record, Store};

fn bill(store: &Store) -> TestResult {
    let orders = store.topic("orders")?.partition(0)?;
    let invoices = store.topic("invoices")?;
    for order in orders.read_from(orders.position("billing")?.unwrap_or(0))? {
        let order = order?;
        invoices.append(Record::from(&order))?.wait()?;
        orders.save_position("billing", order.offset() + 1)?;
    }
    Ok(())
}

#[test]
#[should_panic(expected = "left: 11\n right: 10")]
fn each_order_gets_one_invoice() {
    simulate(0..100, |machine| {
        let store = machine.open()?;
        store.topic("orders")?.partition(0)?.append_all(vec![Record::new("order"); 10])?.wait()?;
        machine.cut_power_during(|| bill(&store))?;

        let store = machine.open()?;
        bill(&store)?;
        assert_eq!(store.topic("invoices")?.read_all()?.count(), 10);
        Ok(())
    });
}
