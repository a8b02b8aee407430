//! The start of a connection: checking and creating topics, taking over the source, and reading its progress.

use std::collections::{BTreeMap, BTreeSet};

use super::Worker;
use crate::cluster::{Cluster, Config};
use crate::error::{Error, ErrorKind, Result, Stop};
use crate::lane::Lane;
use crate::plan;
use crate::progress::Stored;
use crate::session::Session;
use crate::status::TopicPlan;

/// The id of a source that has none. Its progress still counts after it has received one.
pub(super) const UNNAMED: &str = "unnamed";
/// The largest batch, and the room that a smaller one leaves for the estimate of its size.
const BATCH_BYTES: u64 = 1_000_000;
const BATCH_MARGIN: u64 = 100;

/// The cluster's topics at the start of a connection.
struct Survey {
    cluster: Cluster,
    /// The settings of the topics that exist and may be inspected.
    configs: BTreeMap<String, Config>,
}

fn exists(cluster: &Cluster, lane: &Lane) -> bool {
    cluster.topics.get(&lane.topic).is_some_and(|&count| lane.index < count)
}

impl Worker {
    /// Plans without changing the cluster.
    pub(crate) fn dry_run(&mut self) -> Result<()> {
        let mut plan = || {
            let survey = self.survey()?;
            let exists = survey.cluster.topics.contains_key(&self.shared.settings.progress_topic);
            let stored = if exists { self.read("read_committed", None)? } else { Stored::default() };
            self.resume(&stored)?;
            self.check(&survey);
            self.lanes.iter_mut().for_each(|lane| lane.probe(&self.shared));
            Ok(())
        };
        let planned = plan();
        self.publish();
        match planned {
            Err(Stop::Fatal(error)) => Err(error),
            Err(Stop::Retry(cause)) => Err(Error::new(ErrorKind::Other, cause)),
            _ => Ok(()),
        }
    }

    pub(super) fn connect(&mut self) -> Result<Session, Stop> {
        let mut survey = self.survey()?;
        self.create_progress_topic(&mut survey.cluster)?;
        // A new producer would fence the newer forwarder in turn.
        if self.has_claimed {
            self.check_owner(&self.read("read_uncommitted", None)?)?;
        }
        let limits = self.topics.iter().filter_map(|(name, topic)| {
            plan::limit(survey.configs.get(name).unwrap_or(&topic.config), "max.message.bytes")
        });
        let batch_bytes =
            limits.fold(BATCH_BYTES, |least, bytes| least.min(bytes.saturating_sub(BATCH_MARGIN)));
        let mut session = Session::start(&self.shared, &self.owner_key(), batch_bytes.max(1))?;
        // Once this record is readable, so is all earlier progress.
        let claim = session.commit(&[(self.owner_key(), self.run_id.clone())])?;
        let claim = claim.ok_or_else(|| Stop::Retry("the cluster has not reported an offset".to_owned()))?;
        self.has_claimed = true;
        self.shared.set_error(None);
        let stored = self.read("read_committed", Some(claim))?;
        self.check_owner(&stored)?;
        self.resume(&stored)?;
        self.create_topics(&mut survey)?;
        self.shared.retire(survey.cluster);
        self.shared.set_error(None);
        self.publish();
        Ok(session)
    }

    /// Returns the id under which forwarders fence each other. Unrelated sources without an id must not.
    fn owner_key(&self) -> String {
        match self.topics.values().next().filter(|_| self.source_id == UNNAMED) {
            Some(first) => format!("{UNNAMED}-{}", first.id),
            None => self.source_id.clone(),
        }
    }

    fn read(&self, isolation: &str, until: Option<u64>) -> Result<Stored, Stop> {
        let keys: BTreeSet<_> = self.lanes.iter().map(|lane| lane.key.as_str()).collect();
        Stored::read(&self.shared, (&self.owner_key(), isolation), until, &|key| keys.contains(key))
    }

    fn check_owner(&self, stored: &Stored) -> Result<(), Stop> {
        if stored.owner.as_ref().is_some_and(|owner| *owner != self.run_id) {
            let message = format!("another forwarder of the source {} has taken over", self.source_id);
            return Err(Stop::fatal(ErrorKind::Fenced, message));
        }
        Ok(())
    }

    /// Fails before the first record is sent. Later, stops only the partitions of the topic.
    fn refuse(&mut self, topic: &str, cause: &str) -> Result<(), Stop> {
        if self.lanes.iter().all(|lane| !self.topics[&lane.topic].is_checked) {
            return Err(Stop::fatal(ErrorKind::Refused, format!("{topic}: {cause}")));
        }
        let lanes = self.lanes.iter_mut().filter(|lane| lane.topic == topic && lane.stopped.is_none());
        lanes.for_each(|lane| lane.stop(cause));
        Ok(())
    }

    fn survey(&mut self) -> Result<Survey, Stop> {
        let cluster = Cluster::connect(&self.shared, self.is_finishing && !self.has_claimed)?;
        let needed: Vec<_> =
            self.topics.iter().map(|(name, topic)| (name.clone(), topic.partitions)).collect();
        let spellings: BTreeMap<_, _> =
            cluster.topics.keys().map(|name| (name.replace('.', "_"), name)).collect();
        for (name, needed) in &needed {
            if let Some(other) = spellings.get(&name.replace('.', "_")).filter(|other| **other != name) {
                self.refuse(
                    name,
                    &format!("Kafka does not allow this name next to the cluster's topic {other}"),
                )?;
            }
            if let Some(found) = cluster.topics.get(name).filter(|found| *found < needed) {
                self.refuse(
                    name,
                    &format!(
                        "the source has {needed} partitions, but the cluster's topic only {found}; add some"
                    ),
                )?;
            }
        }
        let progress = &self.shared.settings.progress_topic;
        let names = self.topics.keys().chain([progress]).filter(|name| cluster.topics.contains_key(*name));
        let configs = cluster.configs(&names.map(String::as_str).collect::<Vec<_>>())?;
        if configs
            .get(progress)
            .is_some_and(|found| plan::has_policy(found, "delete") || !plan::has_policy(found, "compact"))
        {
            let message =
                format!("{progress}: retention would delete the progress; set cleanup.policy=compact");
            return Err(Stop::fatal(ErrorKind::Refused, message));
        }
        if !cluster.topics.contains_key(progress) {
            self.warn_about_duplicates(&cluster);
        }
        Ok(Survey { cluster, configs })
    }

    /// Warns about topics that have records although the progress topic is missing. It may have been deleted.
    fn warn_about_duplicates(&self, cluster: &Cluster) {
        let progress = &self.shared.settings.progress_topic;
        for ((topic, _), end) in self.end_offsets(cluster, |_| true) {
            if end > 0 {
                self.shared.warn(format!(
                    "{topic}: the cluster's topic has records, but {progress} does not exist; \
                     if that topic was deleted, all records are sent again"
                ));
            }
        }
    }

    /// Returns the end offsets of the `wanted` partitions that exist in the cluster, or none after a warning.
    fn end_offsets(&self, cluster: &Cluster, wanted: impl Fn(&Lane) -> bool) -> BTreeMap<(String, u32), u64> {
        let lanes = self.lanes.iter().filter(|lane| wanted(lane) && exists(cluster, lane));
        let ends = cluster.end_offsets(&Vec::from_iter(lanes.map(|lane| (lane.topic.as_str(), lane.index))));
        // One partition without a leader must not hold up the others.
        ends.unwrap_or_else(|stop| {
            let cause = if let Stop::Retry(cause) = &stop { cause } else { "no client" };
            self.shared.warn(format!("cannot check which records the cluster has: {cause}"));
            BTreeMap::new()
        })
    }

    fn create_progress_topic(&self, cluster: &mut Cluster) -> Result<(), Stop> {
        let name = &self.shared.settings.progress_topic;
        if cluster.topics.contains_key(name) {
            return Ok(());
        }
        // Small segments are compacted sooner, but a service may not allow them.
        let settings = [("cleanup.policy", "compact"), ("segment.bytes", "8388608")];
        let config =
            |count| settings[..count].iter().map(|&(key, value)| (key.into(), value.into())).collect();
        if cluster.create(name, 1, &config(2))?.is_some()
            && let Some(code) = cluster.create(name, 1, &config(1))?
        {
            let message =
                format!("cannot create the topic {name}: {code}; create it with cleanup.policy=compact");
            return Err(Stop::fatal(ErrorKind::Refused, message));
        }
        cluster.await_topics(&[name])
    }

    /// Sets each partition to its stored progress.
    fn resume(&mut self, stored: &Stored) -> Result<(), Stop> {
        for index in 0..self.lanes.len() {
            let sources = stored.partitions.get(&self.lanes[index].key);
            let own = sources
                .and_then(|all| all.get(&self.source_id).or(all.get(UNNAMED).filter(|_| self.is_implicit())));
            self.sent += self.lanes[index].resume(own.copied(), &self.shared);
            if let Some(other) =
                sources.and_then(|all| all.keys().next()).filter(|_| own.is_none() && self.is_implicit())
            {
                let cause = format!(
                    "a copy of this topic was forwarded with the source id {other}; \
                     set that id to continue after its records, or a new one to send all records again"
                );
                self.refuse(&self.lanes[index].topic.clone(), &cause)?;
            }
        }
        Ok(())
    }

    fn is_implicit(&self) -> bool {
        self.shared.settings.source_id.is_none()
    }

    /// Reports the partitions whose sent records are gone: the topic is missing, or ends before the last of them.
    fn check_sent(&mut self, cluster: &Cluster) {
        let after = |lane: &Lane| lane.committed.last.map_or(0, |last| last.after);
        let ends = self.end_offsets(cluster, |lane| after(lane) > 0);
        for lane in &mut self.lanes {
            if !exists(cluster, lane)
                || ends.get(&(lane.topic.clone(), lane.index)).is_some_and(|&end| end < after(lane))
            {
                lane.lose_sent(&self.shared);
            }
        }
    }

    /// Reports the plan and the risks of the topics that are new to this forwarder or missing in the cluster.
    fn check(&mut self, survey: &Survey) {
        self.check_sent(&survey.cluster);
        let mut oldest = BTreeMap::<String, Option<u64>>::new();
        for lane in &mut self.lanes {
            let (topic, exists) =
                (&self.topics[&lane.topic], survey.cluster.topics.contains_key(&lane.topic));
            let target = if exists { survey.configs.get(&lane.topic) } else { Some(&topic.config) };
            lane.needs_key = target.is_some_and(|target| plan::has_policy(target, "compact"));
            if !topic.is_checked || !exists {
                let time = oldest.entry(lane.topic.clone()).or_default();
                *time = time.iter().copied().chain(lane.oldest_ms()).min();
            }
        }
        for (name, oldest_ms) in oldest {
            let (topic, found) = (&self.topics[&name], survey.cluster.topics.get(&name));
            let create_with = found.is_none().then(|| plan::settings(&topic.config));
            let mut risks = match create_with.as_ref().or(survey.configs.get(&name)) {
                Some(target) => plan::risks(&topic.config, target, oldest_ms),
                None => vec!["cannot read the topic's settings, so its retention was not checked".to_owned()],
            };
            if let Some(found) = found.filter(|found| **found > topic.partitions) {
                risks.push(format!(
                    "the cluster has {found} partitions, so other producers place keys differently"
                ));
            }
            risks.into_iter().for_each(|risk| self.shared.warn(format!("{name}: {risk}")));
            let plans = &mut self.shared.state.lock().status.topics;
            plans.retain(|plan| plan.name != name);
            plans.push(TopicPlan { name, partitions: topic.partitions, create_with });
        }
    }

    fn create_topics(&mut self, survey: &mut Survey) -> Result<(), Stop> {
        self.check(survey);
        let running =
            self.lanes.iter().filter(|lane| lane.stopped.as_ref().is_none_or(|(_, retry)| retry.is_some()));
        let mut missing: BTreeSet<_> = running.map(|lane| lane.topic.clone()).collect();
        missing.retain(|name| !survey.cluster.topics.contains_key(name));
        let mut created = Vec::new();
        for name in &missing {
            let (partitions, config) =
                (self.topics[name].partitions, plan::settings(&self.topics[name].config));
            match survey.cluster.create(name, partitions, &config)? {
                None => created.push(name.as_str()),
                Some(code) => self.refuse(
                    name,
                    &format!("cannot create the topic with {config:?}: {code}; create it by hand"),
                )?,
            }
        }
        survey.cluster.await_topics(&created)?;
        self.topics.values_mut().for_each(|topic| topic.is_checked = true);
        Ok(())
    }
}
