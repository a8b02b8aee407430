//! Checks before appending to a data directory.

use kseg_io_backends::{Backend, StdBackend};
use kseg_log::TopicPartition;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::internal::cluster::NodeAssignment;
use kseg_log::internal::inspect::DirSnapshot;
use kseg_store::TopicConfig;

use super::{AppendArgs, split_partition_path};
use crate::data_dir::DataDir;
use crate::error::{Error, Result};
use crate::stderr::errln;
use crate::{node, ui};

/// Refuses a broker's internal topic unless `--force` is given. Changes nothing.
pub(super) fn refuse_internal_topic(
    args: &AppendArgs,
    backend: &dyn Backend,
    sources: &ConfigSources,
) -> Result<()> {
    if args.force {
        return Ok(());
    }
    // A symbolic link can lead into a broker's directory under another name.
    let target = args.dir.canonicalize().ok().and_then(|target| split_partition_path(&target).ok());
    for (dir, TopicPartition { topic, .. }) in [split_partition_path(&args.dir)?].into_iter().chain(target) {
        if topic.starts_with("__")
            && dir.is_dir()
            && ConfigResolver::read(backend, &dir, sources)?.is_broker_dir()
        {
            return Err(Error::Usage(format!(
                "{}: {topic} is an internal topic, and the broker fails to load it if it cannot parse a record; \
                 pass --force to append anyway",
                args.dir.display()
            )));
        }
    }
    Ok(())
}

/// Refuses a partition that its topic does not have, because no store or broker would read the records.
///
/// A topic that consists only of folders has no fixed count, and can grow up to the store's limit.
pub(super) fn refuse_unknown_partition(
    data: &DataDir,
    partition: &TopicPartition,
    sources: &ConfigSources,
) -> Result<()> {
    let (dir, topic, index) = (data.dir.path(), &partition.topic, partition.partition.unsigned_abs());
    let is_in_cluster = data.config.is_broker_dir() && data.config.is_broker_topic(topic);
    let count = if is_in_cluster {
        count_in_cluster(data, topic, sources)
    } else {
        let snapshot = DirSnapshot::load(&StdBackend::new(), dir)?;
        snapshot.topics()?.get(topic).map(|entry| entry.partitions.unsigned_abs())
    };

    let (folder, max) = (dir.join(partition.to_string()), TopicConfig::MAX_PARTITIONS);
    match count {
        Some(count) if index < count => Ok(()),
        _ if index >= max && !data.dir.has(partition)? => {
            Err(Error::invalid(&folder, format!("a topic has at most {max} partitions, numbered from 0")))
        }
        Some(count) => {
            let command = if is_in_cluster {
                format!("kafka-topics.sh --alter --topic {topic}")
            } else {
                format!("kseg topics alter {} {topic}", ui::shell_word(dir))
            };
            let cause =
                format!("topic {topic} has {}, numbered from 0", ui::count(count.into(), "partition"));
            Err(Error::invalid(&folder, cause)
                .or_remedy(format!("to add this one, run `{command} --partitions {}`", index + 1)))
        }
        None => Ok(()),
    }
}

/// Returns the partition count of a broker's topic, if a readable metadata log has it.
fn count_in_cluster(data: &DataDir, topic: &str, sources: &ConfigSources) -> Option<u32> {
    let dir = data.dir.path();
    let metadata_dir = sources.metadata_dir.as_deref().unwrap_or(dir);
    let node =
        NodeAssignment::read(&StdBackend::new(), metadata_dir, node::identity(dir)?.node_id?).ok()??;
    node.partition_counts.get(&data.dir.topic(topic).ok()??.id).copied()
}

/// Warns about the consequences of appending if `data` is a broker's directory.
pub(super) fn warn(data: &DataDir, partition: &TopicPartition) -> Result<()> {
    if !data.config.is_broker_dir() {
        return Ok(());
    }
    errln!(
        "kseg: warning: {} is a broker's directory: the records are neither replicated nor committed, and the broker \
         discards them if another replica leads {partition}",
        data.dir.path().display()
    );
    if !data.dir.has(partition)? {
        errln!(
            "kseg: warning: creating {partition}: the broker discards a partition that its cluster did not assign to it"
        );
    } else if data.config.partition(partition).get("cleanup.policy").is_none() {
        errln!(
            "kseg: warning: the configuration of {partition} is unknown, so records may violate it; {}",
            data.known.hint(true)
        );
    }
    Ok(())
}
