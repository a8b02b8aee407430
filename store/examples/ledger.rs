//! Atomic transfers between accounts in `./data`, without locks or overdrafts, and a backup taken meanwhile.

use std::thread;

use kseg_store::{ErrorKind, Record, Result, Store, StoredRecord, TopicConfig};

/// Each account is a partition, and each record holds its new balance.
const ACCOUNTS: u32 = 8;
const OPENING_BALANCE: i64 = 100;

fn balance(last: Option<StoredRecord>) -> i64 {
    last.and_then(|last| last.value()?.try_into().ok()).map_or(OPENING_BALANCE, i64::from_be_bytes)
}

/// Returns `false` if the payer cannot afford the amount.
fn transfer(store: &Store, from: u32, to: u32, amount: i64) -> Result<bool> {
    loop {
        let mut transaction = store.transaction();
        for (index, change) in [(from, -amount), (to, amount)] {
            let account = store.topic("accounts")?.partition(index)?;
            let version = account.end_offset();
            let balance = balance(account.read_backward(version)?.next().transpose()?) + change;
            if balance < 0 {
                return Ok(false);
            }
            transaction.expect_offset(&account, version)?;
            transaction.append(&account, Record::new(balance.to_be_bytes()))?;
        }
        match transaction.commit()?.wait() {
            Err(error) if error.kind() == ErrorKind::UnexpectedOffset => {} // Another transfer came first.
            committed => return committed.map(|_| true),
        }
    }
}

fn total(store: &Store) -> Result<i64> {
    let accounts = store.topic("accounts")?.partitions().into_iter();
    accounts.map(|account| account.read_backward(account.end_offset())?.next().transpose().map(balance)).sum()
}

pub(crate) fn main() -> Result<()> {
    let store = Store::open("data")?;
    store.topic_with("accounts", TopicConfig::new().partitions(ACCOUNTS))?;
    let pay =
        |step| (0..100).try_for_each(|n| transfer(&store, n % ACCOUNTS, (n + step) % ACCOUNTS, 30).map(drop));
    thread::scope(|scope| {
        let tellers = [1, 2, 3].map(|step| scope.spawn(move || pay(step)));
        store.backup("backup")?;
        tellers.into_iter().try_for_each(|teller| teller.join().expect("a teller panicked"))
    })?;
    println!("total {}, in the backup {}", total(&store)?, total(&Store::open("backup")?)?);
    store.close()
}
