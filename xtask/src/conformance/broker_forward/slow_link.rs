//! A backlog behind a slow link that breaks once.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use kseg_store::{Record, Store};
use serde_json::json;

use super::{Check, ensure, request, text};
use crate::replay::base64;
use crate::{Outcome, ports, shell};

/// At 2 Mbit/s, the records take twice as long as a transaction may.
const RECORDS: u64 = 3000;
const SETTINGS: &str = "transaction.timeout.ms=6000";
const LIMIT: Duration = Duration::from_secs(180);

fn value(number: u64) -> String {
    format!("{number:01000}")
}

impl Check {
    pub(super) fn slow_link(&mut self) -> Outcome {
        let (path, file) = (self.folder.join("backlog"), self.folder.join("backlog.properties"));
        let store = Store::open(&path).map_err(text)?;
        let topic = store.topic("backlog").map_err(text)?;
        for number in 0..RECORDS {
            drop(topic.append(Record::new(value(number))).map_err(text)?);
        }
        store.close().map_err(text)?;
        fs::write(&file, SETTINGS).map_err(text)?;

        // The second bootstrap server is dead.
        let dead = ports::reserve(1).map_err(text)?;
        let mut command = shell::command(&self.kseg);
        command.arg("forward").arg(&path).arg("--command-config").arg(&file);
        command.args(["--bootstrap-server", &format!("{},127.0.0.1:{dead}", self.link.address)]);
        self.link.shape(2000, 100);
        let mut child = command.spawn().map_err(text)?;

        let started = Instant::now();
        let mut uploaded = 0;
        while child.try_wait().map_err(text)?.is_none() && started.elapsed() < LIMIT {
            let before = uploaded;
            uploaded += self.link.take_traffic().uploaded;
            if (before..uploaded).contains(&1_500_000) {
                self.link.cut();
            }
            sleep(Duration::from_millis(20));
        }
        let status = child.kill().and_then(|()| child.wait()).map_err(text)?;
        ensure(status.success(), format!("behind a slow link: {status} after {uploaded} bytes"))?;

        let found = request(
            &mut self.java,
            json!({"op": "fetch", "topic": "backlog", "isolation": "read_committed"}),
        )?;
        let found = found.as_array().into_iter().flatten().map(|record| record["value"].clone());
        ensure(
            found.eq((0..RECORDS).map(|number| json!(base64(value(number).as_bytes())))),
            "the backlog has not arrived once",
        )?;
        ensure(uploaded < RECORDS * 2000, format!("{uploaded} bytes were uploaded for a backlog of 3 MB"))
    }
}
