//! SQLite as the storage of an application, with the settings and the use that its documentation advises.
//!
//! Statements are prepared once, each call is one transaction, and the key has no `AUTOINCREMENT`. The locking mode is the default, because
//! other processes can read a store too.

use std::mem;
use std::ops::Range;
use std::path::Path;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rusqlite::Connection;

use super::storage::{Queue, Storage};
use crate::Result;
use crate::candidates::Values;

pub(crate) struct Sqlite;

/// A table with one connection. Concurrent producers share a transaction, as they share a sync in a store.
struct Table {
    connection: Mutex<Connection>,
    group: Mutex<Group>,
    committed: Condvar,
}

#[derive(Default)]
struct Group {
    /// The jobs of the next transaction.
    waiting: Vec<Range<u64>>,
    /// The number of transactions that have started, and that have finished.
    started: u64,
    finished: u64,
    has_failed: bool,
}

fn open(dir: &Path) -> Result<Connection> {
    std::fs::create_dir_all(dir)?;
    let connection = Connection::open(dir.join("db"))?;
    // In WAL mode, only `full` syncs each commit.
    connection.execute_batch("pragma journal_mode = wal; pragma synchronous = full")?;
    Ok(connection)
}

impl Storage for Sqlite {
    fn queue(&self, dir: &Path) -> Result<impl Queue> {
        let connection = open(dir)?;
        // `autoincrement` would write another page in each commit. Without it, the ids of an empty table are used again.
        connection.execute_batch("create table jobs(id integer primary key, value blob)")?;
        Ok(Table { connection: Mutex::new(connection), group: Mutex::default(), committed: Condvar::new() })
    }

    fn visit(&self, dir: &Path, topics: u64, value: &[u8]) -> Result<()> {
        let mut connection = open(dir)?;
        for topic in 0..topics {
            let transaction = connection.transaction()?;
            transaction.execute(&format!("create table if not exists t{topic}(value blob)"), [])?;
            transaction.execute(&format!("insert into t{topic} values(?)"), [value])?;
            transaction.commit()?;
        }
        Ok(connection.close().map_err(|(_, error)| error)?)
    }

    fn writer(&self, dir: &Path, topics: u64) -> Result<impl FnMut(&[u8]) -> Result<()>> {
        let mut connection = open(dir)?;
        Ok(move |value: &[u8]| {
            let transaction = connection.transaction()?;
            for topic in 0..topics {
                transaction.execute(&format!("insert into t{topic} values(?)"), [value])?;
            }
            Ok(transaction.commit()?)
        })
    }

    fn count(&self, dir: &Path, topics: u64) -> Result<u64> {
        let connection = open(dir)?;
        let count = |topic| {
            connection.query_row(&format!("select count(*) from t{topic}"), [], |row| row.get::<_, i64>(0))
        };
        Ok((0..topics).map(count).sum::<rusqlite::Result<i64>>()? as u64)
    }
}

impl Table {
    /// Takes the connection first, so that the transaction includes the jobs that arrive during a deletion.
    fn insert_waiting(&self, values: &Values) -> Result<()> {
        let mut connection = self.connection.lock();
        let mut group = self.group.lock();
        let jobs = mem::take(&mut group.waiting);
        group.started += 1;
        drop(group);

        let transaction = connection.transaction()?;
        let mut insert = transaction.prepare_cached("insert into jobs(value) values(?)")?;
        for number in jobs.into_iter().flatten() {
            insert.execute([values.get(number)])?;
        }
        drop(insert);
        Ok(transaction.commit()?)
    }
}

impl Queue for Table {
    fn process(&self, batch: u64) -> Result<()> {
        let connection = self.connection.lock();
        connection.execute_batch(
            "create table results(value blob); create table position(id); insert into position values(0)",
        )?;
        let mut select = connection.prepare("select id, value from jobs where id > ? order by id limit ?")?;
        let mut insert = connection.prepare("insert into results values(?)")?;
        let mut save = connection.prepare("update position set id = ?")?;

        let mut position = 0;
        loop {
            let transaction = connection.unchecked_transaction()?;
            let before = position;
            let mut rows = select.query([position, batch])?;
            while let Some(row) = rows.next()? {
                insert.execute([row.get_ref(1)?.as_blob()?])?;
                position = row.get(0)?;
            }
            if position == before {
                return Ok(());
            }

            save.execute([position])?;
            transaction.commit()?;
        }
    }

    fn results(&self, mut visit: impl FnMut(&[u8])) -> Result<()> {
        let connection = self.connection.lock();
        let mut select = connection.prepare("select value from results order by rowid")?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            visit(row.get_ref(0)?.as_blob()?);
        }
        Ok(())
    }

    fn add(&self, values: &Values, numbers: Range<u64>) -> Result<()> {
        let mut group = self.group.lock();
        let own = group.started + 1;
        let leads = group.waiting.is_empty();
        group.waiting.push(numbers);

        if leads {
            let inserted = MutexGuard::unlocked(&mut group, || self.insert_waiting(values));
            group.finished = group.finished.max(own);
            group.has_failed |= inserted.is_err();
            self.committed.notify_all();
            return inserted;
        }

        self.committed.wait_while(&mut group, |group| group.finished < own);
        if group.has_failed { Err("a shared transaction failed".into()) } else { Ok(()) }
    }

    fn consume(&self, limit: u64, mut handle: impl FnMut(&[u8])) -> Result<u64> {
        let connection = self.connection.lock();
        let mut select = connection.prepare_cached("select id, value from jobs order by id limit ?")?;
        let mut rows = select.query([limit])?;
        let mut last: Option<i64> = None;
        while let Some(row) = rows.next()? {
            handle(row.get_ref(1)?.as_blob()?);
            last = Some(row.get(0)?);
        }
        drop(rows);

        let Some(last) = last else { return Ok(0) };
        Ok(connection.prepare_cached("delete from jobs where id <= ?")?.execute([last])? as u64)
    }
}
