//! The tool on nodes that Kafka 4.4.0 wrote.

use crate::fixture::{Fixture, assert_has};
use crate::node::{NODE, assert_healthy, findings, shell};

pub(crate) const SOURCES: &str = "--metadata-dir meta --server-properties server.properties";

/// Unpacks the node `plain` or `unregistered`, which has the directories `data` and `meta`.
pub(crate) fn node(name: &str) -> Fixture {
    let f = Fixture::new();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/kafka-4.4.0.tar.gz");
    shell(&f, &format!("tar xzf '{archive}' --strip-components=1 {name}"));
    f
}

#[test]
fn healthy_nodes_have_no_finding_and_known_settings() {
    for name in ["plain", "unregistered"] {
        let f = node(name);
        assert_healthy(&f, NODE);
        assert_has(&f.ok(&format!("topics describe data orders {SOURCES}")).out, "retention.ms=86400000");
        assert_eq!(f.ok("repair meta").out, "Nothing to repair.\n");

        let dump = f.ok("dump meta/__cluster_metadata-0 --records").out;
        assert!(!dump.contains("not decoded"), "{dump}");
        assert_eq!(
            dump.contains(r#"UnregisterController v0 value={"controllerId":"#),
            name == "unregistered"
        );
    }
}

#[test]
fn a_lost_identity_is_found_without_a_bootstrap_checkpoint() {
    let f = node("plain");
    f.remove("data/meta.properties");
    assert_eq!(findings(&f, "data", 1), ["error node-identity data/meta.properties"]);
    assert_has(&f.run("repair data", "", 1).out, "identity cannot be rebuilt");

    f.ok(&format!("repair data {NODE} --write"));
    assert_healthy(&f, NODE);
}

#[test]
fn the_dump_of_kafka_4_4_is_chosen_by_an_option() {
    let f = node("plain");
    let dump = "compat dump-log --transaction-log-decoder --files data/__transaction_state-0/00000000000000000000.log";
    assert_has(&f.ok(dump).out, r#""transactionStatus":1,"#);
    assert_has(&f.ok(&format!("{dump} --kafka-version 4.4.0")).out, r#""transactionStatus":"Ongoing","#);
    assert_has(&f.run(&format!("{dump} --kafka-version 9"), "", 1).err, "expected 4.3.1 or 4.4.0");

    f.write("0.txnindex", &format!("\0\x01{}", "\0".repeat(32)));
    let dump = "compat dump-log --files 0.txnindex";
    assert_has(&f.ok(dump).out, "version: 0 producerId: 0");
    assert_has(&f.run(&format!("{dump} --kafka-version 4.4.0"), "", 1).err, "transaction version 1 ");
}

#[test]
fn the_description_epochs_of_a_streams_group_are_decoded() {
    let f = Fixture::new();
    let value = format!("{}02020400000007030400000008", "00".repeat(14));
    let line =
        format!(r#"{{"key":{{"enc":"hex","data":"0011000167"}},"value":{{"enc":"hex","data":"{value}"}}}}"#);
    f.run("append d/t-0 --format json", &line, 0);

    let dump = f.ok("compat dump-log --offsets-decoder --files d/t-0/00000000000000000000.log").out;
    assert_has(&dump, r#""storedDescriptionTopologyEpoch":7,"failedDescriptionTopologyEpoch":8"#);
}
