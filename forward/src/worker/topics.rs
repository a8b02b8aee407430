//! The cluster's topics: inspecting them, creating the missing ones, and warning about their settings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Worker;
use crate::client::{Config, Described, Layout, NewTopic};
use crate::error::Stop;
use crate::lane::HaltKind;
use crate::plan;
use crate::retention::Retention;
use crate::settings::Settings;
use crate::status::TopicPlan;

/// The largest batch, and the room that a smaller one leaves for the estimate of its size.
const BATCH_BYTES: u64 = 1_000_000;
const BATCH_MARGIN: u64 = 100;
/// The time in which all brokers learn of a new topic.
const PROPAGATION: Duration = Duration::from_secs(1);
const CREATION_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Topic {
    pub(super) id: String,
    partitions: u32,
    /// The value of `Source::partition_count` when the topic was opened.
    pub(super) listed_partitions: u32,
    config: Config,
    default_retention_ms: Option<u64>,
    /// The cluster's topic at the last survey, and its settings if the client may read them.
    pub(super) target: Option<Described>,
    pub(super) target_config: Option<Config>,
    /// Whether the status has its plan and its risks.
    is_reported: bool,
}

impl Topic {
    pub(super) fn new(
        id: String,
        partitions: u32,
        listed_partitions: u32,
        config: Config,
        default_retention_ms: Option<u64>,
    ) -> Topic {
        Topic {
            id,
            partitions,
            listed_partitions,
            config,
            default_retention_ms,
            target: None,
            target_config: None,
            is_reported: false,
        }
    }

    /// Returns the limits of the cluster's topic, if they are known.
    fn retention(&self, is_open_store: bool, settings: &Settings) -> Option<Retention> {
        let target = self.target_config.as_ref()?;
        let mut source = self.config.clone();
        source.extend(self.default_retention_ms.map(|ms| ("retention.ms".to_owned(), ms.to_string())));

        Some(Retention::new(target, source, is_open_store, self.batch_bytes(settings) as u64, settings))
    }

    fn batch_bytes(&self, settings: &Settings) -> usize {
        let limit = |config: &Config| plan::limit(config, "max.message.bytes");
        let limit = match &self.target_config {
            Some(target) => limit(target),
            None => limit(&settings.topic_config).or(limit(&self.config)),
        };
        limit.map_or(BATCH_BYTES, |bytes| bytes.saturating_sub(BATCH_MARGIN).clamp(1, BATCH_BYTES)) as usize
    }

    /// Returns whether a partition has a leader, but too few replicas to take records.
    pub(super) fn lacks_replicas(&self, index: u32) -> bool {
        let needed =
            self.target_config.as_ref().and_then(|config| plan::limit(config, "min.insync.replicas"));
        let Some((layout, needed)) = self.layout().zip(needed) else { return false };
        layout
            .lagging
            .get(&index)
            .is_some_and(|&in_sync| u64::from(in_sync) < needed.min(layout.replicas.into()))
    }

    fn layout(&self) -> Option<&Layout> {
        if let Some(Described::Found(layout)) = &self.target { Some(layout) } else { None }
    }
}

impl Worker {
    /// Inspects the cluster's topics, and halts the lanes of unsuitable ones. Reads the settings once, or with `refresh`.
    pub(super) fn survey(&mut self, names: &BTreeSet<String>, refresh: bool) -> Result<(), Stop> {
        let list = Vec::from_iter(names.iter().map(String::as_str));
        let mut states = self.client.describe(&list)?;

        // One broker's answer is not enough to report a loss.
        let has_sent = BTreeSet::from_iter(
            self.lanes.iter().filter(|lane| lane.expects_records()).map(|lane| lane.topic.as_str()),
        );
        if list
            .iter()
            .zip(&states)
            .any(|(name, state)| *state == Described::Missing && has_sent.contains(name))
        {
            self.client.pause(PROPAGATION);
            states = self.client.describe(&list)?;
        }

        let mut unread = Vec::new();
        let mut halts = BTreeMap::new();
        for (name, state) in list.into_iter().zip(states) {
            let topic = self.topics.get_mut(name).expect("the source has the topic");
            match &state {
                Described::Found(layout) if layout.partitions < topic.partitions => {
                    let (needed, found) = (topic.partitions, layout.partitions);
                    let cause = format!(
                        "the source has {needed} partitions, but the cluster's topic only {found}; add some"
                    );
                    halts.insert(name, (HaltKind::Refused, cause));
                }
                Described::Found(_) if refresh || !topic.is_reported => unread.push(name),
                Described::Forbidden => {
                    halts.insert(
                        name,
                        (HaltKind::Forbidden, "the client has no permission for the topic".to_owned()),
                    );
                }
                Described::Missing => topic.target_config = None,
                Described::Found(_) | Described::Unavailable(_) => {}
            }
            topic.target = Some(state);
        }
        self.halt_topics(&halts);

        let mut configs = self.client.configs(&unread)?;
        for name in unread {
            self.topics.get_mut(name).expect("the source has the topic").target_config = configs.remove(name);
        }

        // The cluster cannot end a transaction that has written to such a partition, so that would block all others.
        for lane in self.lanes.iter_mut().filter(|lane| lane.is_active()) {
            if names.contains(&lane.topic)
                && lane.has_records()
                && self.topics[&lane.topic].lacks_replicas(lane.index)
            {
                lane.halt(
                    HaltKind::Stalled,
                    "the partition has fewer in-sync replicas than min.insync.replicas",
                );
            }
        }
        Ok(())
    }

    fn halt_topics(&mut self, halts: &BTreeMap<&str, (HaltKind, String)>) {
        for lane in self.lanes.iter_mut().filter(|lane| lane.is_active()) {
            if let Some((kind, cause)) = halts.get(lane.topic.as_str()) {
                lane.halt(*kind, cause);
            }
        }
    }

    /// Makes surveyed topics ready for records, now that their progress is known.
    pub(super) fn prepare(&mut self, names: &BTreeSet<String>) -> Result<(), Stop> {
        if !self.check_targets(names)? {
            self.shared.warn(
                "cannot check that the cluster still has all sent records: a partition has not answered"
                    .to_owned(),
            );
        }
        if names.len() == self.topics.len() {
            self.schedule_check(Duration::ZERO);
        }
        self.create_topics(names, false)?;

        let waiting = self.lanes.iter_mut().filter(|lane| lane.is_active() && lane.has_records());
        for lane in waiting.filter(|lane| names.contains(&lane.topic)) {
            match &self.topics[&lane.topic].target {
                Some(Described::Found(layout)) if layout.leaderless.contains(&lane.index) => {
                    lane.halt(HaltKind::Stalled, "the partition has no leader");
                }
                Some(Described::Unavailable(cause)) => lane.halt(HaltKind::Stalled, cause),
                _ => {}
            }
        }

        self.client.release();
        self.publish_health();
        Ok(())
    }

    /// Creates those of the topics that are missing, and reports all. With `is_trial`, only asks whether it could.
    pub(super) fn create_topics(&mut self, names: &BTreeSet<String>, is_trial: bool) -> Result<(), Stop> {
        let active = BTreeSet::from_iter(
            self.lanes.iter().filter(|lane| lane.is_active()).map(|lane| lane.topic.clone()),
        );
        let mut created = BTreeMap::new();
        let mut halts = BTreeMap::new();

        for name in names.intersection(&active) {
            let topic = &self.topics[name];
            if topic.target != Some(Described::Missing) {
                continue;
            }

            let attempts = plan::attempts(&topic.config, &self.shared.settings);
            let wanted = attempts[0].clone();
            match self.create(
                name,
                topic.partitions,
                self.shared.settings.replication_factor,
                attempts,
                is_trial,
            )? {
                Ok(config) => {
                    if config != wanted {
                        let left_out =
                            Vec::from_iter(wanted.keys().filter(|key| !config.contains_key(*key)).cloned());
                        self.shared.warn(format!(
                            "{name}: the cluster refuses the source's settings, so these are left out: {}",
                            left_out.join(", ")
                        ));
                    }
                    created.insert(name.as_str(), config);
                }
                Err(cause) => {
                    let cause = format!(
                        "cannot create the topic with {wanted:?}: {cause}; create it by hand, or change the permissions or the settings"
                    );
                    halts.insert(name.as_str(), (HaltKind::Refused, cause));
                }
            }
        }
        self.halt_topics(&halts);

        self.adopt_created(&created, is_trial)?;
        self.report(names, &created);
        Ok(())
    }

    /// Records the state of new topics. The cluster's defaults fill in the settings that they were not given.
    fn adopt_created(&mut self, created: &BTreeMap<&str, Config>, is_trial: bool) -> Result<(), Stop> {
        let names = Vec::from_iter(created.keys().copied());
        let (mut layouts, mut configs) = (Vec::new().into_iter(), BTreeMap::new());
        if !is_trial {
            layouts = self.await_topics(&names)?.into_iter();
            configs = self.client.configs(&names)?;
        }

        for (&name, config) in created {
            let topic = self.topics.get_mut(name).expect("the source has the topic");
            topic.target_config = configs.remove(name).or(Some(config.clone()));
            topic.target = layouts.next().map(Described::Found).or(topic.target.take());
            topic.is_reported = false;
        }

        // A new topic has no transaction.
        for lane in self.lanes.iter_mut().filter(|lane| created.contains_key(lane.topic.as_str())) {
            lane.watch = None;
        }
        Ok(())
    }

    /// Tries the settings in order. Returns those that the cluster has accepted, or the cause of its last refusal.
    pub(super) fn create(
        &mut self,
        name: &str,
        partitions: u32,
        replicas: Option<u16>,
        attempts: Vec<Config>,
        is_trial: bool,
    ) -> Result<Result<Config, String>, Stop> {
        let mut cause = String::new();
        for config in attempts {
            let topic = NewTopic { name, partitions, replicas, config: &config };
            let Some(refusal) = self.client.create(&topic, is_trial)? else { return Ok(Ok(config)) };
            cause = refusal.cause;
            if !refusal.is_about_settings {
                break;
            }
        }
        Ok(Err(cause))
    }

    /// Waits until the cluster lists the new topics `names`.
    pub(super) fn await_topics(&mut self, names: &[&str]) -> Result<Vec<Layout>, Stop> {
        let deadline = self.client.now() + CREATION_TIMEOUT;
        let mut layouts = Vec::new();
        while let Some(name) = names.get(layouts.len()) {
            if self.client.now() > deadline {
                return Err(Stop::Retry(format!("the new topic {name} is not available yet")));
            }

            let states = self.client.describe(&names[layouts.len()..])?;
            layouts.extend(states.into_iter().map_while(|state| match state {
                Described::Found(layout) if layout.leaderless.is_empty() => Some(layout),
                _ => None,
            }));
            if layouts.len() < names.len() {
                self.client.pause(Duration::from_millis(50));
            }
        }
        Ok(layouts)
    }

    /// Applies the topics' settings to their lanes, and publishes the plan and the risks of those that are new.
    fn report(&mut self, names: &BTreeSet<String>, created: &BTreeMap<&str, Config>) {
        let settings = &self.shared.settings;
        let mut new = BTreeSet::new();
        for lane in self.lanes.iter_mut().filter(|lane| names.contains(&lane.topic)) {
            let topic = &self.topics[&lane.topic];
            let target = topic.target_config.as_ref();
            let is_open_store = self.source.store().is_some();

            lane.batch_bytes = topic.batch_bytes(settings);
            lane.needs_key = target.is_some_and(|config| plan::has_policy(config, "compact"));
            lane.retention = topic.retention(is_open_store, settings).unwrap_or_default();
            lane.check_backlog();

            if !topic.is_reported && (topic.layout().is_some() || created.contains_key(lane.topic.as_str())) {
                new.insert(lane.topic.clone());
            }
        }

        for name in new {
            for risk in self.risks(&self.topics[&name]) {
                self.shared.warn(format!("{name}: {risk}"));
            }

            let topic = self.topics.get_mut(&name).expect("the source has the topic");
            topic.is_reported = true;
            let create_with = created.get(name.as_str()).cloned();
            let plans = &mut self.shared.state.lock().status.topics;
            plans.retain(|plan| plan.name != name);
            plans.push(TopicPlan { name, partitions: topic.partitions, create_with });
        }
    }

    fn risks(&self, topic: &Topic) -> Vec<String> {
        let settings = &self.shared.settings;
        if topic.layout().is_some_and(|layout| layout.partitions < topic.partitions) {
            return Vec::new();
        }
        let mut risks = match &topic.target_config {
            Some(target) => plan::risks(&topic.config, target, settings),
            None => vec!["cannot read the topic's settings, so its retention was not checked".to_owned()],
        };

        let Some(layout) = topic.layout() else { return risks };
        for (key, value) in settings.topic_config.iter().filter(|(_, value)| !value.is_empty()) {
            let found = topic.target_config.as_ref().and_then(|target| target.get(key));
            if let Some(found) = found.filter(|found| *found != value && key.starts_with("retention.")) {
                risks.push(format!(
                    "the topic exists with {key}={found}, and {key}={value} applies only to new topics"
                ));
            }
        }
        if layout.partitions > topic.partitions {
            risks.push(format!(
                "the cluster has {} partitions, so other producers place keys differently",
                layout.partitions
            ));
        }
        if let (true, Some(target), Some(cluster)) =
            (settings.delete_sent, &topic.target_config, &self.cluster)
        {
            risks.extend(plan::durability_risk(target, layout.replicas, cluster.brokers));
        }
        risks
    }

    /// Returns the largest replication factor of the cluster's topics.
    pub(super) fn most_replicas(&self) -> Option<u16> {
        self.topics.values().filter_map(|topic| Some(topic.layout()?.replicas)).max()
    }

    /// Returns the largest batch that any topic accepts. The lanes of the others queue only one smaller batch at a time.
    pub(super) fn batch_bytes(&self) -> usize {
        let limits = self.topics.values().map(|topic| topic.batch_bytes(&self.shared.settings));
        limits.max().unwrap_or(BATCH_BYTES as usize)
    }
}
