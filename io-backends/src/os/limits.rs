//! Resource limits of the process.

use rustix::process::{Resource, getrlimit};

/// Returns how many descriptors the process may have open (`ulimit -n`), or `None` if there is no limit.
pub fn descriptor_limit() -> Option<u64> {
    #[cfg(feature = "simulation")]
    if crate::sync::env::is_simulated() {
        return Some(crate::sync::env::simulation::descriptor_limit());
    }
    getrlimit(Resource::Nofile).current
}
