//! A state machine that lists the applied values. Only its snapshot outlives a restart.

use std::io::Cursor;
use std::sync::{Arc, Mutex};

use openraft::storage::RaftStateMachine;
use openraft::{
    BasicNode, Entry, EntryPayload, LogId, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StoredMembership,
};

use crate::{Result, Types};

type Meta = SnapshotMeta<u64, BasicNode>;

#[derive(Clone, Default)]
struct Contents {
    meta: Meta,
    values: Vec<String>,
}

impl Contents {
    fn to_snapshot(&self) -> Snapshot<Types> {
        let bytes = serde_json::to_vec(&self.values).unwrap();
        Snapshot { meta: self.meta.clone(), snapshot: Box::new(Cursor::new(bytes)) }
    }
}

#[derive(Clone, Default)]
pub struct Machine {
    current: Arc<Mutex<Contents>>,
    /// Stands for the application's durable snapshot.
    saved: Arc<Mutex<Option<Contents>>>,
}

impl Machine {
    pub fn restarted(&self) -> Machine {
        let saved = self.saved.lock().unwrap().clone();
        Machine {
            current: Arc::new(Mutex::new(saved.clone().unwrap_or_default())),
            saved: Arc::new(Mutex::new(saved)),
        }
    }

    pub fn values(&self) -> Vec<String> {
        self.current.lock().unwrap().values.clone()
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>> {
        let current = self.current.lock().unwrap();
        let mut contents = current.clone();
        contents.meta.snapshot_id = format!("{:?}", contents.meta.last_log_id);
        Ok(self.saved.lock().unwrap().insert(contents).to_snapshot())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId<u64>>, StoredMembership<u64, BasicNode>)> {
        let meta = self.current.lock().unwrap().meta.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<I: IntoIterator<Item = Entry<Types>> + Send>(&mut self, entries: I) -> Result<Vec<()>> {
        let mut current = self.current.lock().unwrap();
        let apply = |entry: Entry<Types>| {
            current.meta.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(value) => current.values.push(value),
                EntryPayload::Membership(members) => {
                    current.meta.last_membership = StoredMembership::new(Some(entry.log_id), members);
                }
            }
        };
        Ok(entries.into_iter().map(apply).collect())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: Box<Cursor<Vec<u8>>>) -> Result {
        let mut current = self.current.lock().unwrap();
        *current =
            Contents { meta: meta.clone(), values: serde_json::from_slice(snapshot.get_ref()).unwrap() };
        *self.saved.lock().unwrap() = Some(current.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>> {
        Ok(self.saved.lock().unwrap().as_ref().map(Contents::to_snapshot))
    }
}
