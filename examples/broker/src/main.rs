//! A single Kafka broker on `kseg-log`, with a thread for each connection.
//!
//! `--backend` selects the I/O backend, such as `uring+direct`. Ctrl-C shuts the broker down cleanly. The `kseg` tool can read the
//! directory while the broker runs.
//!
//! No replica could restore a record, so a roll waits for the sync of its segment. The default backend bounds the unwritten data, which
//! keeps that sync short.

#![forbid(unsafe_code)]

mod broker;
mod connection;
mod fetch;
mod layout;
mod metadata;
mod offsets;
mod options;
mod produce;

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use kseg_cleaner::{Manager, ManagerOptions};
use kseg_log::config::BrokerConfig;
use kseg_log::runtime::SystemClock;
use kseg_log::{LogDirOptions, LogDir, kseg_io_backends};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tracing_subscriber::filter::LevelFilter;

use crate::broker::Broker;
use crate::options::Options;

fn main() -> Result<()> {
    let options = Options::parse();
    // The libraries report the findings of recovery and the errors of background work as events.
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port))
        .with_context(|| format!("cannot listen on port {}", options.port))?;

    // This recovers the logs and starts retention.
    let backend = kseg_io_backends::open(&options.backend)?;
    let interval = options.cleanup_interval_ms.to_string();
    let keys = ["log.initial.task.delay.ms", "log.retention.check.interval.ms"];
    let config = BrokerConfig::from_pairs(keys.map(|key| (key, interval.as_str())))?;
    let dir = LogDir::open_unreplicated(&options.dir, LogDirOptions::new(backend.clone()).for_broker(&config))?;

    let broker = Arc::new(Broker { dir, address: listener.local_addr()? });
    options.topics.iter().try_for_each(|topic| broker.configure_topic(topic))?;
    broker.open_partitions()?;

    let mut cleaner_options = ManagerOptions::default();
    cleaner_options.backoff_ms = options.cleanup_interval_ms;
    let cleaner = Manager::new(cleaner_options, backend, Arc::new(SystemClock))?;
    broker.dir.set_compaction(Some(cleaner.clone()));
    let cleaner_threads = cleaner.start(1)?;

    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    eprintln!("This broker is an example. It has no consumer groups, logins or replication.");
    println!("listening on {}", broker.address);
    thread::spawn({
        let broker = Arc::clone(&broker);
        move || accept(&listener, &broker)
    });
    signals.forever().next();

    cleaner_threads.stop();
    match broker.dir.shutdown()?.failed.pop() {
        Some((_, error)) => Err(error.into()),
        None => Ok(()),
    }
}

fn accept(listener: &TcpListener, broker: &Arc<Broker>) {
    for socket in listener.incoming() {
        let broker = Arc::clone(broker);
        let serve = move |socket| {
            if let Err(error) = connection::serve(&broker, &socket) {
                eprintln!("closed a connection: {error}");
            }
        };

        if let Err(error) = socket.and_then(|socket| thread::Builder::new().spawn(move || serve(socket))) {
            // A lack of descriptors or threads lasts until another client disconnects.
            eprintln!("cannot accept a connection: {error}");
            thread::sleep(Duration::from_secs(1));
        }
    }
}
