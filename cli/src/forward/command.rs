//! Runs a forwarder, and prints its progress and its result.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use kseg_forward::internal::Source;
use kseg_forward::{ErrorKind, Forwarder, Status};

use super::origin::{Local, Remote};
use super::{ForwardArgs, client_file};
use crate::archive::as_url;
use crate::error::{Error, Result};
use crate::rows::{Cell, Rows};
use crate::signal::StopSignal;
use crate::stderr::errln;
use crate::ui;

const POLL: Duration = Duration::from_millis(100);
/// The time between two lines of progress without a terminal, and between two messages about an outage.
const REMINDER: Duration = Duration::from_secs(10);

/// Runs the command. Returns whether everything was sent.
pub(crate) fn run(args: &ForwardArgs) -> Result<bool> {
    let (forwarder, path, follow) = (configure(args)?, args.source.clone(), args.follow);
    let sources = as_url(&path).is_none().then(|| args.sources.checked(&[], &path)).transpose()?;
    if sources.is_none() && !args.groups_dir.is_empty() {
        return Err(Error::Usage("--groups-dir needs a broker's directory as the source".to_owned()));
    }

    let groups_dirs = args.groups_dir.clone();
    let open = move || {
        let source = match sources {
            Some(sources) => Local::open(&path, sources, follow)
                .and_then(|local| local.with_groups_dirs(groups_dirs))
                .map(|local| Box::new(local) as Box<dyn Source>),
            None => Remote::open(&path.to_string_lossy(), follow).map(|remote| Box::new(remote) as _),
        };
        source.map_err(|error| error.to_string())
    };
    let mut watch = Watch {
        bar: ui::progress("forwarding", 0),
        printed: BTreeSet::new(),
        last_line: Instant::now(),
        last_error: None,
    };
    if args.dry_run {
        let status = forwarder.dry_run_source(open).map_err(convert)?;
        watch.show(&status);
        print(&status, args, &watch.bar)?;
        watch.note(format!("{} to send; nothing was changed", ui::count(status.lag, "offset")));
        if args.translate_positions {
            watch.note("the positions are translated after the records have been sent".to_owned());
        }
        return Ok(status.problems.is_empty());
    }
    let signal =
        StopSignal::listen().map_err(|error| Error::Source(format!("cannot listen for signals: {error}")))?;
    let forwarding = forwarder.start_source(follow, open).map_err(convert)?;
    // The number of records that were sent when the current errors began, and that time.
    let mut stalled: Option<(u64, Instant)> = None;
    let result = loop {
        let (result, status) = (forwarding.wait(POLL), forwarding.status());
        if !result.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
            break result.map(|()| true);
        }
        watch.show(&status);
        stalled.take_if(|(sent, _)| *sent != status.sent);
        let since = status.error.as_ref().map(|_| stalled.get_or_insert((status.sent, Instant::now())).1);
        if signal.received().is_some() {
            break Ok(follow);
        } else if !follow && since.is_some_and(|since| since.elapsed() >= args.timeout) {
            break result.map(|()| false);
        }
    };
    let mut status = forwarding.stop();
    // Nothing is retried any more.
    status.error = None;
    watch.show(&status);
    print(&status, args, &watch.bar)?;
    if !status.partitions.is_empty() || result.is_ok() {
        let left =
            Some(status.lag).filter(|&lag| lag > 0).map(|lag| format!("; {} left", ui::count(lag, "offset")));
        watch.note(format!("sent {}{}", ui::count(status.sent, "record"), left.unwrap_or_default()));
    }
    if args.translate_positions && status.groups.is_empty() && result.is_ok() {
        watch.note("warning: no consumer position was translated".to_owned());
    }
    if status.problems.iter().any(|problem| problem.can_skip) {
        watch.note("--skip-unsendable leaves such records out for good, and continues after them".to_owned());
    }
    match result {
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(false),
        result => Ok(result.map_err(convert)? && status.problems.is_empty()),
    }
}

fn configure(args: &ForwardArgs) -> Result<Forwarder> {
    let settings = args.command_config.as_deref().map(client_file::read).transpose()?.unwrap_or_default();
    let forwarder = Forwarder::new(&args.bootstrap_server)
        .at_least_once(args.at_least_once)
        .skip_unsendable(args.skip_unsendable)
        .send_expired(args.send_expired)
        .translate_positions(args.translate_positions);
    let forwarder = settings.into_iter().fold(forwarder, |forwarder, (key, value)| forwarder.set(key, value));
    let forwarder = args.source_id.iter().fold(forwarder, Forwarder::source_id);
    let forwarder = args.progress_topic.iter().fold(forwarder, Forwarder::progress_topic);
    let forwarder = args.token_command.iter().fold(forwarder, Forwarder::token_command);
    let forwarder = args.replication_factor.into_iter().fold(forwarder, Forwarder::replication_factor);
    let forwarder = args
        .topic_config
        .iter()
        .fold(forwarder, |forwarder, (key, value)| forwarder.topic_config(key, value));
    Ok(args.topic.iter().fold(forwarder, Forwarder::topic))
}

fn convert(error: kseg_forward::Error) -> Error {
    let message = ui::escape(error.to_string());
    if error.kind() == ErrorKind::InvalidInput { Error::Usage(message) } else { Error::Source(message) }
}

/// The messages and the progress on standard error.
struct Watch {
    bar: ProgressBar,
    printed: BTreeSet<String>,
    last_line: Instant,
    last_error: Option<Instant>,
}

impl Watch {
    fn note(&self, message: String) {
        self.bar.suspend(|| errln!("kseg: {}", ui::escape(message)));
    }

    fn show(&mut self, status: &Status) {
        let warnings = status.warnings.iter().map(|warning| format!("warning: {warning}"));
        for message in warnings.chain(status.problems.iter().map(ToString::to_string)) {
            if self.printed.insert(message.clone()) {
                self.note(message);
            }
        }
        self.bar.set_length(status.sent + status.lag);
        self.bar.set_position(status.sent);
        if let Some(error) =
            status.error.as_ref().filter(|_| self.last_error.is_none_or(|at| at.elapsed() >= REMINDER))
        {
            self.note(format!("{error}; retrying"));
            self.last_error = Some(Instant::now());
        }
        if self.bar.is_hidden() && status.lag > 0 && self.last_line.elapsed() >= REMINDER {
            self.note(format!(
                "sent {}; {} left",
                ui::count(status.sent, "record"),
                ui::count(status.lag, "offset")
            ));
            self.last_line = Instant::now();
        }
    }
}

fn print(status: &Status, args: &ForwardArgs, bar: &ProgressBar) -> Result<()> {
    let mut rows = Rows::new(args.json, bar);
    for topic in &status.topics {
        let partitions = status.partitions.iter().filter(|partition| partition.topic == topic.name);
        let left =
            partitions.map(|partition| partition.end_offset.saturating_sub(partition.next_offset)).sum();
        let settings: Vec<_> =
            topic.create_with.iter().flatten().map(|(key, value)| format!("{key}={value}")).collect();
        let settings = settings.join(" ");
        let cells = [
            ("topic", Cell::Text(&topic.name)),
            ("partitions", Cell::Count(topic.partitions.into())),
            ("left", Cell::Count(left)),
            ("new", Cell::Flag(topic.create_with.is_some())),
            ("settings", Cell::Text(&settings)),
        ];
        rows.push("topic", &cells)?;
    }
    for group in &status.groups {
        let cells = [
            ("group", Cell::Text(&group.group)),
            ("topic", Cell::Text(&group.topic)),
            ("partition", Cell::Count(group.partition.into())),
            ("position", Cell::Count(group.position)),
            ("offset", Cell::Count(group.offset)),
        ];
        rows.push("group", &cells)?;
    }
    if args.json {
        for problem in &status.problems {
            let cells = [
                ("topic", Cell::Text(&problem.topic)),
                ("partition", Cell::Count(problem.partition.into())),
                ("start", Cell::Count(problem.offsets.start)),
                ("end", Cell::Count(problem.offsets.end)),
                ("stopped", Cell::Flag(problem.has_stopped)),
                ("cause", Cell::Text(&problem.cause)),
            ];
            rows.push("problem", &cells)?;
        }
        let cells = [
            ("source_id", Cell::Text(&status.source_id)),
            ("sent", Cell::Count(status.sent)),
            ("left", Cell::Count(status.lag)),
            ("progress_topic", Cell::Text(&status.progress_topic)),
        ];
        rows.push("summary", &cells)?;
    }
    match rows.flush() {
        // The exit code must still report unsent records.
        Err(Error::OutputClosed) => Ok(()),
        flushed => flushed,
    }
}
