//! The requirements of nightly parts that no installer can provide.

use crate::shell;

/// Returns the reason if a requirement is not met.
type Probe = fn() -> Option<String>;

pub(super) const OF_PARTS: &[(&str, Probe)] =
    &[("advisories", advisory_database), ("backends", root), ("power-cut", root)];

/// Returns the reason if this machine cannot run `part`.
pub(super) fn missing(part: &str) -> Option<String> {
    OF_PARTS.iter().filter(|(name, _)| *name == part).find_map(|(_, probe)| probe())
}

fn root() -> Option<String> {
    let is_other_user = shell::output(shell::command("id").arg("-u")).is_ok_and(|id| id.trim() != "0");
    is_other_user.then(|| "it needs root to mount file systems".to_owned())
}

/// Downloads the database. Without `cargo-deny`, the part itself fails.
fn advisory_database() -> Option<String> {
    shell::output(&mut shell::cargo(["deny", "--version"])).ok()?;
    let error = shell::output(&mut shell::cargo(["deny", "fetch", "db"])).err()?;
    Some(format!("the advisory database cannot be downloaded: {error}"))
}
