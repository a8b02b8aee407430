//! The corrected consumer of the guide's section "Test your recovery".

use kseg_store::testing::TestResult;
use kseg_store::{Record, Store};

pub(crate) fn bill(store: &Store) -> TestResult {
    let orders = store.topic("orders")?.partition(0)?;
    let invoices = store.topic("invoices")?.partition(0)?;
    for order in orders.read_from(orders.position("billing")?.unwrap_or(0))? {
        let order = order?;
        let mut transaction = store.transaction();
        transaction.append(&invoices, Record::from(&order))?;
        transaction.save_position(&orders, "billing", order.offset() + 1)?;
        transaction.commit()?.wait()?;
    }
    Ok(())
}
