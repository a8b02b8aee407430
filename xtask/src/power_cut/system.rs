//! Runs the system tools that copy and mount disk images.

use std::process::Command;

use crate::Result;

/// Runs a command. An error includes its standard error.
pub(crate) fn run(command: &mut Command) -> Result {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{command:?}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr).trim()).into())
}

/// Copies a sparse image to a new inode, so that `mount` cannot reuse a loop device that is still detaching.
pub(crate) fn copy(from: &str, to: &str) -> Result {
    run(Command::new("cp").args(["--sparse=always", "--remove-destination", from, to]))
}

/// A mounted image. Dropping it unmounts the image, which detaches its loop device.
pub(crate) struct Mount(&'static str);

impl Mount {
    /// Mounts `image` without the periodic journal commits that could hide a missing sync.
    pub(crate) fn ext4(image: &str, at: &'static str) -> Result<Self> {
        run(Command::new("mount").args([
            "-n",
            "-t",
            "ext4",
            "-o",
            "loop,noinit_itable,commit=3600",
            image,
            at,
        ]))?;
        Ok(Self(at))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Lazy, because io_uring can release its files after the ring is closed.
        if let Err(error) = run(Command::new("umount").args(["-n", "--lazy", self.0])) {
            eprintln!("power-cut: {error}");
        }
    }
}
