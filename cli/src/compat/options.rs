//! The options of kafka-dump-log: long names only, `--name value` or `--name=value`, other arguments ignored.

use std::ffi::OsString;

use kseg_format::internal_topics::InternalTopic;

use super::abort::Abort;

const FLAGS: &[(&str, &str)] = &[
    ("deep-iteration", "also list records"),
    ("print-data-log", "also print keys and payloads; implies --deep-iteration"),
    ("offsets-decoder", "decode and print records of __consumer_offsets"),
    ("transaction-log-decoder", "decode and print records of __transaction_state"),
    ("cluster-metadata-decoder", "decode and print records of __cluster_metadata"),
    ("skip-record-metadata", "omit the metadata of record lines"),
    ("verify-index-only", "check index entries, print no entry lines"),
    ("index-sanity-check", "run only the basic check of an index file"),
    ("help", "print this text"),
    ("version", "print the version of Kafka that this stands for"),
];
const VALUES: &[(&str, &str)] = &[
    ("files", "REQUIRED: comma-separated .log, .index, .timeindex, .txnindex, .snapshot, .checkpoint"),
    ("max-bytes", "read only this many bytes of a .log (default 2147483647)"),
    ("max-message-size", "bytes read at each entry of an .index (default 5242880)"),
    ("kafka-version", "only in kseg: the release to emulate, 4.3.1 (default) or 4.4.0"),
];
const UNSUPPORTED: &[&str] =
    &["key-decoder-class", "value-decoder-class", "remote-log-metadata-decoder", "share-group-state-decoder"];

/// A Kafka release whose tool can be emulated.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// The default, because scripts depend on its output.
    #[default]
    V4_3,
    V4_4,
}

impl Release {
    pub(super) fn name(self) -> &'static str {
        match self {
            Release::V4_3 => "4.3.1",
            Release::V4_4 => "4.4.0",
        }
    }

    fn parse(name: &str) -> Result<Release, Abort> {
        [Release::V4_3, Release::V4_4].into_iter().find(|release| release.name() == name).ok_or_else(|| {
            let cause = format!("--kafka-version: expected 4.3.1 or 4.4.0, found {name:?}");
            Abort::new("UnsupportedOperationException", cause)
        })
    }
}

/// The action that the command line requests.
#[derive(Debug)]
pub(super) enum Parsed {
    /// Print the usage text and fail.
    Usage {
        /// The message printed before the usage text.
        why: String,
    },
    /// Print the version and succeed.
    Version(Release),
    /// Dump the files.
    Run(Options),
}

/// The parsed options.
#[derive(Debug, Default)]
pub(super) struct Options {
    /// The files in order. A name may be empty.
    pub(super) files: Vec<String>,
    pub(super) release: Release,
    pub(super) deep: bool,
    pub(super) print: bool,
    pub(super) decoder: Option<InternalTopic>,
    pub(super) skip_metadata: bool,
    pub(super) verify_only: bool,
    pub(super) sanity_only: bool,
    max_bytes: Option<String>,
    max_message_size: Option<String>,
}

impl Options {
    /// Returns the number of log bytes to read. As in Kafka's tool, it is parsed on first use, so output may
    /// precede the error.
    pub(super) fn max_bytes(&self) -> Result<i32, Abort> {
        number("max-bytes", self.max_bytes.as_deref(), i32::MAX)
    }

    /// Returns the number of bytes to read at each index entry's position.
    pub(super) fn max_message_size(&self) -> Result<i32, Abort> {
        number("max-message-size", self.max_message_size.as_deref(), 5_242_880)
    }
}

/// Parses the command line.
pub(super) fn parse(args: &[OsString]) -> Result<Parsed, Abort> {
    let mut options = Options::default();
    let (mut files, mut help, mut version) = (Vec::new(), args.is_empty(), false);
    // If several decoders are given, the first in this array is used.
    let mut decoders = [None; 3];
    let mut max_bytes = Vec::new();
    let mut max_message_size = Vec::new();
    let mut args = args.iter().map(|arg| arg.to_string_lossy().into_owned());
    while let Some(arg) = args.next() {
        if arg == "--" {
            break;
        }
        let Some(name) = arg.strip_prefix("--") else {
            if arg.len() > 1 && arg.starts_with('-') {
                return Err(unrecognized(&arg[1..]));
            }
            continue;
        };
        let (name, attached) = match name.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (name, None),
        };
        if VALUES.iter().any(|(value, _)| *value == name) {
            let Some(value) = attached.or_else(|| args.next()) else {
                return Err(Abort::new(
                    "joptsimple.OptionMissingRequiredArgumentException",
                    format!("Option {name} requires an argument"),
                ));
            };
            match name {
                "files" => files.push(value),
                "kafka-version" => options.release = Release::parse(&value)?,
                "max-bytes" => max_bytes.push(value),
                _ => max_message_size.push(value),
            }
            continue;
        }
        if UNSUPPORTED.contains(&name) {
            return Err(Abort::new("UnsupportedOperationException", format!("--{name} is not supported")));
        }
        match name {
            "deep-iteration" => options.deep = true,
            "print-data-log" => options.print = true,
            "skip-record-metadata" => options.skip_metadata = true,
            "verify-index-only" => options.verify_only = true,
            "index-sanity-check" => options.sanity_only = true,
            "offsets-decoder" => decoders[0] = Some(InternalTopic::ConsumerOffsets),
            "transaction-log-decoder" => decoders[1] = Some(InternalTopic::TransactionState),
            "cluster-metadata-decoder" => decoders[2] = Some(InternalTopic::ClusterMetadata),
            "help" => help = true,
            "version" => version = true,
            _ => return Err(unrecognized(name)),
        }
    }
    if help {
        let why = "This tool helps to parse a log file and dump its contents to the console, useful for debugging a \
                   seemingly corrupt log segment.";
        return Ok(Parsed::Usage { why: why.to_owned() });
    }
    if version {
        return Ok(Parsed::Version(options.release));
    }
    let Some(list) = single("files", files)? else {
        return Ok(Parsed::Usage { why: "Missing required argument \"[files]\"".to_owned() });
    };
    options.files = split(&list);
    options.decoder = decoders.into_iter().flatten().next();
    options.print |= options.decoder.is_some();
    options.deep |= options.print;
    options.max_bytes = single("max-bytes", max_bytes)?;
    options.max_message_size = single("max-message-size", max_message_size)?;
    Ok(Parsed::Run(options))
}

/// Returns the usage text, one option per line.
pub(super) fn usage() -> String {
    let mut text = String::new();
    for (name, about) in VALUES {
        text.push_str(&format!("  --{:<32}{about}\n", format!("{name} <VALUE>")));
    }
    for (name, about) in FLAGS {
        text.push_str(&format!("  --{name:<32}{about}\n"));
    }
    text
}

fn unrecognized(name: &str) -> Abort {
    Abort::new("joptsimple.UnrecognizedOptionException", format!("{name} is not a recognized option"))
}

fn single(name: &str, mut values: Vec<String>) -> Result<Option<String>, Abort> {
    if values.len() > 1 {
        return Err(Abort::new(
            "joptsimple.MultipleArgumentsForOptionException",
            format!("Found multiple arguments for option {name}, but you asked for only one"),
        ));
    }
    Ok(values.pop())
}

/// Splits at commas like Java: trailing empty items are dropped, but an empty string yields one item.
fn split(list: &str) -> Vec<String> {
    let kept = list.trim_end_matches(',');
    if kept.is_empty() && !list.is_empty() {
        return Vec::new();
    }
    kept.split(',').map(str::to_owned).collect()
}

fn number(name: &str, value: Option<&str>, default: i32) -> Result<i32, Abort> {
    let Some(value) = value else { return Ok(default) };
    value.parse().map_err(|_| {
        Abort::new(
            "joptsimple.OptionArgumentConversionException",
            format!("Cannot parse argument '{value}' of option {name}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str]) -> Options {
        let args: Vec<OsString> = args.iter().map(OsString::from).collect();
        match parse(&args) {
            Ok(Parsed::Run(options)) => options,
            other => panic!("not run: {other:?}"),
        }
    }

    #[test]
    fn trailing_empty_list_items_are_dropped() {
        assert_eq!(run(&["--files", "a,,b,,"]).files, ["a", "", "b"]);
        assert_eq!(run(&["--files", ""]).files, [""]);
        assert!(run(&["--files", ",,"]).files.is_empty());
    }

    #[test]
    fn printing_implies_records_and_other_arguments_are_ignored() {
        let options = run(&["stray", "--print-data-log", "--files=a"]);
        assert!(options.deep && options.print && !options.skip_metadata);
    }

    #[test]
    fn numbers_are_parsed_lazily() {
        let options = run(&["--files", "a", "--max-bytes", "many"]);
        assert!(options.max_bytes().is_err());
        assert_eq!(options.max_message_size().expect("default"), 5_242_880);
    }
}
