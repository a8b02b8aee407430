//! The entry point of `kseg compat dump-log`.
//!
//! Source: Kafka 4.3.1 `DumpLogSegments`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::process::ExitCode;

use super::abort::Abort;
use super::options::{self, Options, Parsed};
use super::terminal::{Escaped, IS_TERMINAL, message};
use super::{indexes, java, producers, records};

/// Runs the tool. As in Kafka, mismatches exit with 0 and errors exit with 1.
pub(super) fn run(args: &[OsString]) -> ExitCode {
    let options = match options::parse(args) {
        Ok(Parsed::Run(options)) => options,
        Ok(Parsed::Version(release)) => return print_version(release.name()),
        Ok(Parsed::Usage { why }) => {
            message(format!("{why}\n{}", options::usage()));
            return ExitCode::FAILURE;
        }
        Err(abort) => {
            message(format!("{abort}\n"));
            return ExitCode::FAILURE;
        }
    };
    let mut out = BufWriter::with_capacity(1 << 16, io::stdout().lock());
    let mut findings = Findings::default();
    let done = if *IS_TERMINAL {
        dump_files(&options, &mut Escaped(&mut out), &mut findings)
    } else {
        dump_files(&options, &mut out, &mut findings)
    };
    // Flush the output that preceded an exception, even a partial line.
    let flushed = out.flush();
    match done.and(flushed.map_err(Abort::from)) {
        Ok(()) => {
            message(findings.report());
            ExitCode::SUCCESS
        }
        Err(Abort::Pipe) => ExitCode::SUCCESS,
        Err(abort) => {
            message(format!("{abort}\n"));
            ExitCode::FAILURE
        }
    }
}

fn print_version(version: &str) -> ExitCode {
    match writeln!(io::stdout(), "{version}").map_err(Abort::from) {
        Ok(()) | Err(Abort::Pipe) => ExitCode::SUCCESS,
        Err(abort) => {
            message(format!("{abort}\n"));
            ExitCode::FAILURE
        }
    }
}

/// Dumps the files in order.
fn dump_files(options: &Options, out: &mut impl Write, findings: &mut Findings) -> Result<(), Abort> {
    for path in &options.files {
        let file = java::file(path);
        writeln!(out, "Dumping {file}")?;
        let name = java::name(&file);
        match name.rfind('.').map_or("", |dot| &name[dot..]) {
            ".log" | ".checkpoint" => records::dump(&file, options, out, findings)?,
            ".index" => indexes::dump_offsets(&file, options, out, findings)?,
            ".timeindex" => indexes::dump_times(&file, options, out, findings)?,
            ".snapshot" => producers::dump_snapshot(&file, out)?,
            ".txnindex" => producers::dump_aborted(&file, options.release, out)?,
            _ => {
                out.flush()?;
                message(format!("Ignoring unknown file {file}\n"));
            }
        }
    }
    Ok(())
}

/// Mismatches by file, in command-line order. They are printed at the end unless an exception occurs.
#[derive(Debug, Default)]
pub(super) struct Findings {
    index_mismatches: ByFile<BTreeMap<i64, i64>>,
    time_mismatches: ByFile<Vec<(i64, i64)>>,
    time_disorder: ByFile<Vec<(i64, i64)>>,
    offsets_not_found: ByFile<Vec<(i64, i64)>>,
    gaps: ByFile<BTreeMap<i64, i64>>,
}

type ByFile<T> = Vec<(String, T)>;

impl Findings {
    pub(super) fn index_mismatch(&mut self, file: &str, index_offset: i64, log_offset: i64) {
        entry(&mut self.index_mismatches, file).insert(index_offset, log_offset);
    }

    pub(super) fn time_mismatch(&mut self, file: &str, index_timestamp: i64, log_timestamp: i64) {
        entry(&mut self.time_mismatches, file).push((index_timestamp, log_timestamp));
    }

    pub(super) fn time_disorder(&mut self, file: &str, index_timestamp: i64, previous: i64) {
        entry(&mut self.time_disorder, file).push((index_timestamp, previous));
    }

    pub(super) fn offset_not_found(&mut self, file: &str, index_offset: i64, log_offset: i64) {
        entry(&mut self.offsets_not_found, file).push((index_offset, log_offset));
    }

    pub(super) fn gap(&mut self, file: &str, first: i64, second: i64) {
        entry(&mut self.gaps, file).insert(first, second);
    }

    fn report(&self) -> String {
        let mut text = String::new();
        for (file, pairs) in &self.index_mismatches {
            text += &format!("Mismatches in :{file}\n");
            for (index, log) in pairs.iter().rev() {
                text += &format!("  Index offset: {index}, log offset: {log}\n");
            }
        }
        for (file, pairs) in &self.time_mismatches {
            text += &format!("Found timestamp mismatch in :{file}\n");
            for (index, log) in pairs {
                text += &format!("  Index timestamp: {index}, log timestamp: {log}\n");
            }
        }
        for (file, pairs) in &self.time_disorder {
            text += &format!("Found out of order timestamp in :{file}\n");
            for (index, previous) in pairs {
                text += &format!("  Index timestamp: {index}, Previously indexed timestamp: {previous}\n");
            }
        }
        for (file, pairs) in &self.offsets_not_found {
            text += &format!("The following indexed offsets are not found in :{file}\n");
            for (index, log) in pairs {
                text += &format!("Indexed offset: {index}, found log offset: {log}\n");
            }
        }
        for (file, pairs) in &self.gaps {
            text += &format!("Non-consecutive offsets in {file}\n");
            for (first, second) in pairs {
                text += &format!("  {first} is followed by {second}\n");
            }
        }
        text
    }
}

fn entry<'m, T: Default>(map: &'m mut ByFile<T>, file: &str) -> &'m mut T {
    let file = java::absolute(file);
    let at = match map.iter().rposition(|(name, _)| *name == file) {
        Some(at) => at,
        None => {
            map.push((file, T::default()));
            map.len() - 1
        }
    };
    &mut map[at].1
}
