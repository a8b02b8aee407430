//! Moves money between two account files. A crash at any point keeps their sum.

use std::{io, path::Path, sync::Arc};

use kseg_journal::kseg_io_backends::{self, Backend, Op, OpenHow, RawFile, write_all};
use kseg_journal::{Journaled, Target};

/// A file for each balance. `std::fs::File` works as well.
pub(crate) struct Accounts([Arc<dyn RawFile>; 2]);

impl Target for Accounts {
    fn apply(&self, entry: &[u8]) -> io::Result<()> {
        for (file, balance) in self.0.iter().zip(entry.chunks(8)) {
            write_all(&**file, 0, balance.into())?;
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        for file in &self.0 {
            file.submit(Op::Flush { metadata: false }).wait().result?;
        }
        Ok(())
    }
}

pub(crate) fn open(
    backend: Arc<dyn Backend>,
    dir: &Path,
    journal_bytes: u64,
) -> io::Result<Journaled<Accounts>> {
    backend.names().create_dir_durably(dir)?;
    let file = |name| backend.open(&dir.join(name), OpenHow::Create);
    let accounts = Accounts([file("ann")?, file("bob")?]);
    backend.names().sync_dir(dir)?;
    Ok(Journaled::open(backend, dir, journal_bytes, accounts)?) // recovers after a crash
}

pub(crate) fn balances(bank: &Journaled<Accounts>) -> io::Result<[i64; 2]> {
    let mut stored = [[0; 8]; 2];
    for (file, bytes) in bank.target().0.iter().zip(&mut stored) {
        file.read_at(bytes, 0)?;
    }
    let [ann, bob] = stored.map(i64::from_be_bytes);
    if ann.checked_add(bob) != Some(0) {
        return Err(io::Error::other("an account's file is lost or damaged")); // the journal has only recent changes
    }
    Ok([ann, bob])
}

pub(crate) fn transfer(bank: &Journaled<Accounts>, amount: i64) -> io::Result<()> {
    let [ann, bob] = balances(bank)?;
    let entry = [ann - amount, bob + amount].map(i64::to_be_bytes);
    Ok(bank.commit(entry.as_flattened())?) // durable and applied on return
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let bank = open(kseg_io_backends::open("std")?, Path::new("accounts"), 8 << 20)?;
    transfer(&bank, 10)?;
    println!("{:?}", balances(&bank)?);
    bank.close()?; // syncs the accounts and removes the journal
    Ok(())
}
