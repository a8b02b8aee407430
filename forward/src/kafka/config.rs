//! The configuration of each client. The user's settings replace the defaults, but not what delivery depends on.

use rdkafka::ClientConfig;
use rdkafka::error::KafkaError;

use crate::client::{Isolation, ProducerOptions};
use crate::error::{Error, ErrorKind, Result};
use crate::settings::Settings;

/// The size of a fetch from a progress topic. It takes 16 s at 64 kbit/s.
pub(super) const PROGRESS_FETCH_BYTES: u32 = 128 << 10;

/// Checks the names and values of the client settings.
pub(crate) fn validate(settings: &Settings) -> Result<()> {
    common(settings).create_native_config().map(drop).map_err(|error| invalid(settings, error))
}

/// Returns the `security.protocol` of every connection. Unless the user has set it, any TLS or SASL setting selects TLS.
pub(super) fn security_protocol(settings: &Settings) -> &str {
    // librdkafka would take an empty value for plain text.
    if let Some(protocol) = settings.client.get("security.protocol").filter(|name| !name.is_empty()) {
        return protocol;
    }

    let has_setting = |word| settings.client.keys().any(|key| key.split(['.', '_']).any(|part| part == word));
    if settings.token.is_some() || has_setting("sasl") {
        "SASL_SSL"
    } else if has_setting("ssl") {
        "SSL"
    } else {
        "PLAINTEXT"
    }
}

/// Converts the error of a client that cannot be created.
pub(super) fn invalid(settings: &Settings, error: KafkaError) -> Error {
    let message = match error {
        KafkaError::ClientConfig(_, _, key, _)
            if key == "security.protocol"
                && !cfg!(feature = "tls")
                && !settings.client.contains_key(&key) =>
        {
            "a TLS or SASL setting needs the feature `tls`; to connect in plain text, set security.protocol"
                .to_owned()
        }
        // The default message has the value.
        KafkaError::ClientConfig(_, cause, key, value) => {
            let cause = cause.replace(&format!("\"{value}\""), "[hidden]");
            // The cause can also quote a part of a list.
            let cause = if value.contains(['=', ' ']) { "unexpected value" } else { &cause };
            format!("the client setting {key} is invalid: {cause}")
        }
        KafkaError::ClientCreation(cause) if cause.contains("GSSAPI") => {
            "set sasl.mechanism; its default is Kerberos, which is not built in".to_owned()
        }
        error => error.to_string(),
    };
    Error::new(ErrorKind::InvalidInput, settings.redact(&message))
}

fn with_defaults(settings: &Settings, defaults: &[(&str, &str)]) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("client.id", "kseg-forward");
    config.set("allow.auto.create.topics", "false");
    // Gateways and the load balancers of managed services drop idle connections without a message.
    config.set("socket.keepalive.enable", "true");
    // Nagle's algorithm would delay the last small request of each transaction.
    config.set("socket.nagle.disable", "true");
    // A new client waits half of this before its second connection. After failures, the pause doubles.
    config.set("reconnect.backoff.ms", "40");
    // A client would otherwise open another connection to push its metrics.
    config.set("enable.metrics.push", "false");
    if settings.token.is_some() {
        config.set("sasl.mechanism", "OAUTHBEARER");
    }

    for (key, value) in defaults {
        config.set(*key, *value);
    }
    for (key, value) in &settings.client {
        config.set(key, value);
    }
    config.set("bootstrap.servers", &settings.bootstrap);
    config.set("security.protocol", security_protocol(settings));
    config
}

pub(super) fn common(settings: &Settings) -> ClientConfig {
    with_defaults(settings, &[])
}

/// Returns the configuration of a consumer that looks up topics and offsets.
pub(super) fn inspector(settings: &Settings, isolation: Isolation) -> ClientConfig {
    let mut config = common(settings);
    config.set("isolation.level", isolation_level(isolation));
    config
}

fn isolation_level(isolation: Isolation) -> &'static str {
    match isolation {
        Isolation::Committed => "read_committed",
        Isolation::Uncommitted => "read_uncommitted",
    }
}

/// Returns the configuration of a consumer. It never joins `group`, but librdkafka reads nothing without one.
pub(super) fn consumer(
    settings: &Settings,
    group: &str,
    isolation: Isolation,
    fetch_bytes: u32,
) -> ClientConfig {
    let defaults = [
        // The fetch that finds the end waits this long.
        ("fetch.wait.max.ms", "5"),
        ("queued.max.messages.kbytes", "8192"),
        ("max.partition.fetch.bytes", &fetch_bytes.to_string()),
    ];

    let mut config = with_defaults(settings, &defaults);
    config.set("group.id", group);
    config.set("isolation.level", isolation_level(isolation));
    config.set("enable.auto.commit", "false");
    config.set("enable.partition.eof", "true");
    config.set("auto.offset.reset", "error");
    config
}

pub(super) fn transactional_id(id: &str) -> String {
    format!("kseg-forward-{id}")
}

pub(super) fn producer(settings: &Settings, options: &ProducerOptions, is_idempotent: bool) -> ClientConfig {
    let timeout_key = if options.has_transactions { "transaction.timeout.ms" } else { "message.timeout.ms" };
    let defaults = [
        ("enable.idempotence", if is_idempotent { "true" } else { "false" }),
        // The topic decides which records are too large, and a round bounds the memory.
        ("message.max.bytes", "100000000"),
        ("queue.buffering.max.messages", "1000000"),
        ("batch.num.messages", "1000000"),
        ("batch.size", &options.batch_bytes.to_string()),
        ("linger.ms", &options.linger.as_millis().to_string()),
        ("compression.type", if options.compresses { "zstd" } else { "none" }),
        (timeout_key, &options.timeout.as_millis().to_string()),
    ];

    let mut config = with_defaults(settings, &defaults);
    // Only the statistics report the delays of a quota, and the producer's id.
    config.set("statistics.interval.ms", "2000");
    if options.has_transactions {
        config.set("transactional.id", transactional_id(&options.id));
    } else if config.get("enable.idempotence") != Some("true") {
        // A retry would overtake later requests.
        config.set("max.in.flight.requests.per.connection", "1");
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_protocol_sends_tls_or_sasl_settings_in_plain_text() {
        let cases: [(&[(&str, &str)], &str); 9] = [
            (&[("compression.type", "zstd")], "PLAINTEXT"),
            (&[("ssl.ca.location", "ca.pem")], "SSL"),
            (&[("enable.ssl.certificate.verification", "true")], "SSL"),
            (&[("ssl.key.pem", "key"), ("security.protocol", "")], "SSL"),
            (&[("sasl.mechanisms", "PLAIN")], "SASL_SSL"),
            (&[("sasl.password", "a"), ("ssl.ca.location", "ca.pem")], "SASL_SSL"),
            (&[("enable.sasl.oauthbearer.unsecure.jwt", "true")], "SASL_SSL"),
            (&[("sasl.password", "a"), ("security.protocol", "sasl_plaintext")], "sasl_plaintext"),
            (&[("ssl.ca.location", "ca.pem"), ("security.protocol", "PLAINTEXT")], "PLAINTEXT"),
        ];
        for (pairs, expected) in cases {
            let mut settings = Settings::default();
            pairs.iter().for_each(|&(key, value)| settings.set(key.into(), value.into()));

            for config in [common(&settings), consumer(&settings, "group", Isolation::Committed, 1)] {
                assert_eq!(config.get("security.protocol"), Some(expected), "{pairs:?}");
            }
        }
    }

    #[cfg(feature = "tls")]
    #[test]
    fn a_forwarder_with_a_login_starts_with_a_tls_handshake() {
        use std::io::Read;

        const HANDSHAKE_RECORD: [u8; 2] = [0x16, 0x03];
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let store = kseg_store::Store::open(dir.path().join("store")).unwrap();
        store.topic("events").unwrap();

        let forwarder = crate::Forwarder::new(listener.local_addr().unwrap().to_string())
            .set("sasl.mechanism", "PLAIN")
            .set("sasl.username", "app")
            .set("sasl.password", "made-up");
        let _forwarding = forwarder.start(&store).unwrap();

        let mut first_bytes = [0; 2];
        listener.accept().unwrap().0.read_exact(&mut first_bytes).unwrap();
        assert_eq!(first_bytes, HANDSHAKE_RECORD);
    }
}
