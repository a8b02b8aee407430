//! Checks that acknowledged records survive a power cut on a real file system.
//!
//! A writer runs a store with three partitions on ext4,
//! on a loop device, on a FUSE file that records writes and flushes. The
//! supervisor then rebuilds the disk as it was just before each flush completed, without the unflushed writes,
//! mounts it and reopens the store. A control run without the segment files' syncs must lose a record.
//!
//! Both processes have private mount namespaces, and the images are on a tmpfs inside them. The kernel therefore
//! releases all mounts, loop devices and images even after SIGKILL. The writer must be a separate process: one
//! that is killed while waiting for its own FUSE server can never exit.
//!
//! Not covered: torn or partly persisted writes, devices that ignore flushes, and other file systems. One ext4
//! journal commit persists all directory changes, so it can hide a missing directory sync.
#![forbid(unsafe_code)]

mod device;
mod system;
mod workload;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use system::{Mount, run};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The environment variable that selects the role of a re-executed process.
const ROLE: &str = "KSEG_POWER_CUT_ROLE";
/// A file whose length is the number of acknowledged records. Like all paths here, it is relative to the tmpfs.
const ACKS: &str = "acks";

fn main() -> ExitCode {
    dispatch()
        .inspect_err(|error| eprintln!("power-cut: {error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn dispatch() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [rolls, specs @ ..] = &arguments[..] else { return Err("use `cargo xtask power-cut`".into()) };
    match (std::env::var(ROLE).as_deref(), specs) {
        (Ok("supervisor"), _) => supervise(rolls, specs),
        (Ok(role @ ("writer" | "control")), [spec]) => {
            let _mount = Mount::ext4("device", "mnt")?;
            workload::write(spec, rolls.parse()?, role == "control")
        }
        _ => Err(format!("unshare: {}", isolated("supervisor")?.args(&arguments).exec()).into()),
    }
}

/// Returns a command that runs this program in a new mount namespace.
fn isolated(role: &str) -> Result<Command> {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private"]).arg(std::env::current_exe()?).env(ROLE, role);
    Ok(command)
}

fn supervise(rolls: &str, specs: &[String]) -> Result {
    let scratch = std::env::current_exe()?.with_extension("mnt");
    fs::create_dir_all(&scratch)?;
    run(Command::new("mount").args(["-t", "tmpfs", "power-cut"]).arg(&scratch))?;
    std::env::set_current_dir(&scratch)?;
    fs::create_dir("mnt")?;
    for spec in specs {
        let epochs = record("writer", rolls, spec)?;
        if let Some(loss) = first_loss(&epochs, spec)? {
            return Err(format!("{spec}: {loss}").into());
        }
        let records = fs::metadata(ACKS)?.len();
        println!("{spec}: no loss in {} cuts ({records} records, {rolls} rolls)", epochs.len());

        // Write-through appends would stay durable without the removed syncs.
        let options: Vec<_> = spec.split(',').filter(|option| !option.starts_with("dsync=")).collect();
        let control = format!("{},dsync=off", options.join(","));
        let loss = first_loss(&record("control", "1", &control)?, &control)?;
        let loss = loss.ok_or_else(|| format!("{spec}: the check missed the control's removed syncs"))?;
        println!("{spec}: control caught: {loss}");
    }
    Ok(())
}

/// Formats the image `durable` and records the workload on a copy of it.
fn record(role: &str, rolls: &str, spec: &str) -> Result<Vec<device::Epoch>> {
    File::create(ACKS)?;
    File::create("durable")?.set_len(1 << 30)?;
    run(Command::new("mkfs.ext4").args(["-qF", "-b", "4096", "-N", "2048", "-J", "size=8", "durable"]))?;
    system::copy("durable", "live")?;
    device::record("live", "device", || run(isolated(role)?.args([rolls, spec])))
}

/// Checks a cut at the end of each epoch. Describes the first one that loses an acknowledged record.
fn first_loss(epochs: &[device::Epoch], spec: &str) -> Result<Option<String>> {
    let durable = File::options().write(true).open("durable")?;
    for (cut, epoch) in epochs.iter().enumerate() {
        system::copy("durable", "cut")?;
        let found = Mount::ext4("cut", "mnt").and_then(|_mount| workload::recover(spec));
        let found = match found {
            Ok(found) => found,
            // A store refuses to open a partition if it can see that records are missing.
            Err(error) if is_corrupt(&*error) => return Ok(Some(format!("cut {cut}: {error}"))),
            Err(error) => return Err(format!("{spec}: cut {cut}: {error}").into()),
        };
        if found < epoch.acknowledged {
            return Ok(Some(format!(
                "cut {cut} kept {found} of {} acknowledged records",
                epoch.acknowledged
            )));
        }
        epoch.writes.iter().try_for_each(|(at, bytes)| durable.write_all_at(bytes, *at))?;
    }
    Ok(None)
}

fn is_corrupt(error: &(dyn std::error::Error + 'static)) -> bool {
    error
        .downcast_ref::<kseg_store::Error>()
        .is_some_and(|error| error.kind() == kseg_store::ErrorKind::Corrupt)
}
