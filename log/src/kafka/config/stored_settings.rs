//! The form in which files hold a topic's settings.
//!
//! Release 0.1.1 takes a topic with an unknown key for damage, but it ignores and preserves white space after a value. The
//! [extra keys](crate::LogConfig::EXTRA_KEYS) are therefore stored as white space in a setting that has no effect: a carriage
//! return, and then a JSON object with a space for each 0 bit and a tab for each 1 bit.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::extra_keys;
use super::resolved::Settings;

const CARRIER: &str = "follower.replication.throttled.replicas";

/// Returns the stored form of `settings`. It differs only if they have an extra key.
pub fn encode(settings: &Settings) -> Settings {
    let mut stored = settings.clone();
    stored.retain(|key, _| !extra_keys::contains(key));
    if stored.len() == settings.len() {
        return stored;
    }

    let mut carried = settings.clone();
    carried.retain(|key, _| key == CARRIER || extra_keys::contains(key));

    let value = stored.entry(CARRIER.to_owned()).or_default();
    value.push('\r');
    for byte in serde_json::json!(carried).to_string().bytes() {
        value.extend((0..8).rev().map(|bit| if byte >> bit & 1 == 0 { ' ' } else { '\t' }));
    }
    stored
}

/// Reverses [`encode`].
pub(crate) fn decode(mut stored: Settings) -> Settings {
    if let Some(carried) = stored.get(CARRIER).and_then(|value| carried(value)) {
        stored.remove(CARRIER);
        stored.extend(carried);
    }
    stored
}

fn carried(value: &str) -> Option<Settings> {
    let (_, bits) = value.rsplit_once('\r')?;
    let byte = |bits: &[u8]| bits.iter().fold(0, |byte, &bit| byte << 1 | u8::from(bit == b'\t'));
    serde_json::from_slice(&Vec::from_iter(bits.as_bytes().chunks(8).map(byte))).ok()
}

/// Writes the stored form, for `#[serde(with)]`.
///
/// # Errors
/// Those of `serializer`.
pub fn serialize<S: Serializer>(settings: &Settings, serializer: S) -> Result<S::Ok, S::Error> {
    encode(settings).serialize(serializer)
}

/// Reads the stored form, for `#[serde(with)]`.
///
/// # Errors
/// Those of `deserializer`.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Settings, D::Error> {
    Settings::deserialize(deserializer).map(decode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::config::{LogConfig, pairs};

    #[test]
    fn extra_keys_round_trip_inside_a_released_key() {
        for replicas in [None, Some(""), Some("*"), Some("0:1\r")] {
            let mut settings = Settings::from([("retention.ms".to_owned(), "5".to_owned())]);
            settings.extend(replicas.map(|value| (CARRIER.to_owned(), value.to_owned())));
            assert_eq!(encode(&settings), settings);
            assert_eq!(decode(settings.clone()), settings);

            let config = LogConfig::from_pairs(pairs(&settings)).unwrap();
            settings.extend(extra_keys::DEFAULTS.map(|(key, value)| (key.to_owned(), value.to_owned())));
            let stored = encode(&settings);
            assert_eq!(Vec::from_iter(stored.keys()), [CARRIER, "retention.ms"]);
            assert_eq!(LogConfig::from_pairs(pairs(&stored)).unwrap(), config);
            assert_eq!(decode(stored), settings);
        }
    }
}
