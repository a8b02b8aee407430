//! Development tasks for the workspace. `cargo xtask --help` lists them.
//!
//! Each task is a module with a `run` function. Tasks call ordinary tools (cargo, git,
//! java) and print the commands they run.
#![forbid(unsafe_code)]

mod api;
mod backends;
mod ci;
mod conformance;
mod crash;
mod figures;
mod fuzz;
mod guides;
mod loom;
mod nightly;
mod page;
mod planted;
mod portable;
mod ports;
mod power_cut;
#[cfg(test)]
mod readme_failures;
mod release;
#[cfg(test)]
mod released_data;
mod replay;
mod rivals;
mod s3;
mod shell;
mod simulate;
mod speed;
mod test_program;
#[cfg(test)]
mod test_sample;
mod tidy;
mod upgrade;
mod workspace;

use std::process::ExitCode;

use clap::Parser;

/// The result of a task. An error is printed verbatim.
type Outcome = Result<(), String>;

/// Development tasks for the kseg workspace
#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    /// Print the lines and the public functions of each published crate
    Api(api::Args),
    /// Run the CI steps in order and stop at the first failure
    Ci(ci::Args),
    /// Compare kseg with Kafka's recorded results and with a running Kafka
    Conformance(conformance::Args),
    /// Kill writers at random times and verify their logs
    Crash(crash::Args),
    /// Measure again, and rewrite the figures in docs/ (needs an idle machine, Java and fio)
    Figures(figures::Args),
    /// Fuzz the parsers, verify and repair
    Fuzz(fuzz::Args),
    /// Update the links of the guides in rustdoc
    Guides,
    /// Run the loom concurrency models
    Loom(loom::Args),
    /// Run seeds of the deterministic simulation of the store
    Simulate(simulate::Args),
    /// Run the long checks and report all failures at the end
    Nightly(nightly::Args),
    /// Cut the power to ext4 at every device flush and check the store (needs root, /dev/fuse, loop devices,
    /// mkfs.ext4 and unshare)
    PowerCut(power_cut::Args),
    /// Package the last commit and test the packages outside the checkout
    Release {
        /// Required. This task never publishes; see RELEASING.md
        #[arg(long, required = true)]
        dry_run: bool,
    },
    /// Run replay operations from stdin and print the responses (see xtask/src/replay/protocol.rs)
    Replay(replay::Args),
    /// Benchmark kseg against other logs, SQLite and Kafka
    Rivals(rivals::Args),
    /// Compare the speed with the latest release, and fail on a clear loss of over 10 % (needs an idle machine)
    Speed(speed::Args),
    /// Check project conventions: layers, public paths, manifests, READMEs, locks, test names and .gitignore
    Tidy,
}

fn main() -> ExitCode {
    let task = match Task::try_parse() {
        Ok(task) => task,
        // Bad arguments exit with 1 like any other failure. clap would use 2.
        Err(error) if error.use_stderr() => {
            eprint!("{error}");
            return ExitCode::FAILURE;
        }
        Err(help) => help.exit(),
    };
    let outcome = match task {
        Task::Api(args) => api::run(args),
        Task::Ci(args) => ci::run(args),
        Task::Conformance(args) => conformance::run(args),
        Task::Crash(args) => crash::run(args),
        Task::Figures(args) => figures::run(args),
        Task::Fuzz(args) => fuzz::run(args),
        Task::Guides => guides::run(),
        Task::Loom(args) => loom::run(args),
        Task::Simulate(args) => simulate::run(args),
        Task::Nightly(args) => nightly::run(args),
        Task::PowerCut(args) => power_cut::run(args),
        Task::Release { .. } => workspace::load().and_then(|workspace| release::dry_run(&workspace)),
        Task::Replay(args) => replay::run(args),
        Task::Rivals(args) => rivals::run(args),
        Task::Speed(args) => speed::run(args),
        Task::Tidy => tidy::check(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("xtask: {}", message.trim_end());
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind;
    use clap::{CommandFactory, Parser};

    use super::Task;

    fn error(line: &str) -> Option<ErrorKind> {
        Task::try_parse_from(line.split(' ')).err().map(|error| error.kind())
    }

    #[test]
    fn the_arguments_are_consistent() {
        Task::command().debug_assert();
    }

    #[test]
    fn the_dry_run_flag_is_required() {
        assert_eq!(error("xtask release"), Some(ErrorKind::MissingRequiredArgument));
        assert_eq!(error("xtask release --dry-run"), None);
    }

    #[test]
    fn unknown_flags_are_accepted_only_after_logs() {
        assert_eq!(error("xtask rivals --logs --rows scan-1k --kafka"), None);
        assert_eq!(error("xtask rivals --rows scan-1k"), Some(ErrorKind::UnknownArgument));
    }
}
