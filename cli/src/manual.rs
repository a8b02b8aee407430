//! `kseg completions` and `kseg man`: generated from the command-line definition.

use std::path::PathBuf;

use clap::{Args, Command};
use clap_complete::Shell;

use crate::error::{Error, Result};
use crate::ui;

/// Prints a shell completion script
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  source <(kseg completions bash)")]
pub(crate) struct CompletionsArgs {
    /// The shell to generate the script for
    shell: Shell,
}

/// Prints a manual page, or writes all pages to a directory
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kseg man repair | man -l -\n  kseg man --out ~/.local/share/man/man1")]
pub(crate) struct ManArgs {
    /// The command to describe, such as `repair` or `topics create`
    #[arg(conflicts_with = "out")]
    command: Vec<String>,
    /// Write one page per command to this directory
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

pub(crate) fn completions(args: &CompletionsArgs, mut root: Command) -> Result<bool> {
    // The generator panics on a write error, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut root, "kseg", &mut script);
    ui::print(script)?;
    Ok(true)
}

pub(crate) fn man(args: &ManArgs, root: Command) -> Result<bool> {
    let mut root = root.disable_help_subcommand(true);
    if let Some(dir) = &args.out {
        std::fs::create_dir_all(dir)
            .and_then(|()| clap_mangen::generate_to(root, dir))
            .map_err(|error| Error::io(dir, "write manual pages", error))?;
        return Ok(true);
    }
    root.build();
    let command = args.command.iter().try_fold(&root, |parent, name| {
        parent
            .find_subcommand(name)
            .ok_or_else(|| Error::Usage(format!("unknown command {name:?}; see `kseg --help`")))
    })?;
    clap_mangen::Man::new(command.clone()).render(&mut std::io::stdout().lock()).map_err(Error::output)?;
    Ok(true)
}
