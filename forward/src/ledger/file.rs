//! The text of `kseg-forwarded`. `docs/on-disk-format.md` has the format.

use std::collections::{BTreeMap, BTreeSet};

use kseg_format::crc32c_append;

const HEADER: &str = "kseg-forwarded 1";

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) instance: Option<String>,
    pub(super) destinations: BTreeMap<DestinationId, Destination>,
}

/// The place of one source's progress.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DestinationId {
    pub(super) cluster: String,
    pub(super) progress_topic: String,
    pub(super) source_id: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Destination {
    /// Whether the forwarder has chosen the source id itself.
    pub(super) is_implicit: bool,
    /// The checksum of the bootstrap servers.
    pub(super) address: u32,
    /// Empty for all topics.
    pub(super) topics: BTreeSet<String>,
    /// The committed offset by `TOPIC/TOPIC_ID/PARTITION`.
    pub(super) sent: BTreeMap<String, u64>,
}

impl Contents {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut lines = vec![HEADER.to_owned()];
        lines.extend(self.instance.iter().map(|instance| format!("instance {instance}")));
        for (id, destination) in &self.destinations {
            let DestinationId { cluster, progress_topic, source_id } = id;
            let Destination { is_implicit, address, topics, sent } = destination;
            lines.push(format!("cluster {cluster} {progress_topic} {source_id} {is_implicit} {address}"));
            lines.extend(topics.iter().map(|topic| format!("topic {topic}")));
            lines.extend(sent.iter().map(|(key, next)| format!("sent {key} {next}")));
        }

        let text = lines.join("\n");
        format!("{text}\nchecksum {}\n", crc32c_append(0, text.as_bytes())).into_bytes()
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Contents, String> {
        let parts = str::from_utf8(bytes).ok().and_then(|text| text.trim_end().rsplit_once("\nchecksum "));
        let is_intact =
            |(text, checksum): &(&str, &str)| checksum.parse() == Ok(crc32c_append(0, text.as_bytes()));
        let (text, _) = parts.filter(is_intact).ok_or("its checksum is wrong or missing")?;

        let mut lines = text.lines();
        if lines.next() != Some(HEADER) {
            return Err("it is from a later version".to_owned());
        }

        let mut contents = Contents::default();
        let mut current = None;
        for (index, line) in lines.enumerate() {
            contents.add(line, &mut current).ok_or_else(|| format!("line {} is invalid", index + 2))?;
        }
        Ok(contents)
    }

    /// Adds a line. `current` is the destination that the last `cluster` line has named.
    fn add(&mut self, line: &str, current: &mut Option<DestinationId>) -> Option<()> {
        match Vec::from_iter(line.split(' '))[..] {
            ["instance", instance] => self.instance = Some(instance.to_owned()),
            ["cluster", cluster, progress_topic, source_id, is_implicit, address] => {
                let id = DestinationId {
                    cluster: cluster.to_owned(),
                    progress_topic: progress_topic.to_owned(),
                    source_id: source_id.to_owned(),
                };
                let destination = Destination {
                    is_implicit: is_implicit.parse().ok()?,
                    address: address.parse().ok()?,
                    topics: BTreeSet::new(),
                    sent: BTreeMap::new(),
                };
                self.destinations.insert(current.insert(id).clone(), destination);
            }
            ["topic", topic] => {
                self.destinations.get_mut(current.as_ref()?)?.topics.insert(topic.to_owned());
            }
            ["sent", key, next] => {
                self.destinations.get_mut(current.as_ref()?)?.sent.insert(key.to_owned(), next.parse().ok()?);
            }
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_written_and_any_changed_bit_is_detected() {
        let text = "kseg-forwarded 1\ninstance 1f\ncluster c progress s true 7\ntopic t\nsent t/id/0 42";
        let bytes = format!("{text}\nchecksum {}\n", crc32c_append(0, text.as_bytes())).into_bytes();
        let contents = Contents::parse(&bytes).unwrap();
        assert_eq!(contents.destinations.values().next().unwrap().sent["t/id/0"], 42);
        assert_eq!(contents.encode(), bytes);

        // The final newline is not covered.
        for bit in 0..(bytes.len() - 1) * 8 {
            let mut changed = bytes.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(Contents::parse(&changed).is_err(), "bit {bit}");
        }
    }
}
