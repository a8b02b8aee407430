//! Checks of the machine before measuring: usable backends, disk space and open files.

use std::path::Path;
use std::sync::Arc;

use indicatif::HumanBytes;
use kseg_io_backends::{Backend, BackendSpec};
use kseg_store::StoreBuilder;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::mapped::TUNED_MMAP;
use crate::program::Result;

/// Plain `std` behaves like Kafka. The others have the store's tuning, of which `zeroed=auto` applies only to `std`
/// and `mmap`.
const PROBED: [&str; 6] =
    ["std", "default", "uring,dirty=32m", "std+direct,dirty=32m", "uring+direct,dirty=32m", TUNED_MMAP];
pub(crate) const TUNING: &str = ",dirty=32m";
/// The option that is also tried with each probed backend in durable workloads on a log.
pub(crate) const ZEROED: &str = "zeroed=1m";
/// The names of other columns and candidates.
const RESERVED_NAMES: [&str; 4] = ["default", "best", "workload", "fio"];
const NAME_BYTES_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Backends {
    pub(crate) plain: Vec<Arc<dyn Backend>>,
    pub(crate) durable: Vec<Arc<dyn Backend>>,
    /// One line for each unusable backend, with the reason and the remedy.
    pub(crate) unavailable: Vec<String>,
}

impl Backends {
    /// Adds a backend from another crate. Its name becomes that of a column and of a folder.
    pub(crate) fn add_custom(&mut self, backend: Arc<dyn Backend>) -> Result<()> {
        let name = backend.name();
        let is_plain = name.starts_with(char::is_alphanumeric)
            && name.len() <= NAME_BYTES_MAX
            && name.chars().all(|letter| letter.is_alphanumeric() || "-_+.".contains(letter));
        if !is_plain {
            let rule = format!("at most {NAME_BYTES_MAX} bytes of letters, digits and -_+.");
            return Err(format!("the backend name {name:?} must consist of {rule}").into());
        }

        let is_taken = RESERVED_NAMES.contains(&name) || self.plain.iter().any(|other| other.name() == name);
        if is_taken || !is_custom(name) {
            return Err(
                format!("the backend name {name:?} is taken; return another from Backend::name").into()
            );
        }

        if backend.is_built_in() {
            return Err(format!("the backend {name:?} must not forward Backend::is_built_in").into());
        }

        self.plain.push(backend);
        Ok(())
    }
}

/// Returns whether `name` cannot select a built-in backend.
pub(crate) fn is_custom(name: &str) -> bool {
    name.parse::<BackendSpec>().is_err()
}

/// Opens the requested backends, or probes the default ones.
pub(crate) fn backends(requested: Option<&str>, dir: &Path) -> Result<Backends> {
    let mut backends = Backends::default();
    let probed = PROBED.join(",");
    for spec in BackendSpec::parse_list(requested.unwrap_or(&probed))? {
        match spec.open_in(dir) {
            Ok(opened) if opened.got != spec => {
                return Err(format!("{spec} selects {} here: name that one in --backends", opened.got).into());
            }
            Ok(opened) => {
                backends.plain.push(opened.backend);
                if requested.is_none() && !spec.options.zeroed_auto {
                    backends
                        .durable
                        .push(format!("{spec},{ZEROED}").parse::<BackendSpec>()?.open_in(dir)?.backend);
                }
            }
            Err(error) => match error.unavailable() {
                Some(reason) if requested.is_none() => backends
                    .unavailable
                    .push(format!("{}: {reason}", BackendSpec::new(spec.engine, spec.cache))),
                _ => return Err(error.into()),
            },
        }
    }
    Ok(backends)
}

pub(crate) fn store_default() -> Result<BackendSpec> {
    Ok(StoreBuilder::DEFAULT_BACKEND.parse()?)
}

pub(crate) fn check_space(dir: &Path, needed: u64, free: u64) -> Result<()> {
    if needed <= free {
        return Ok(());
    }
    let (dir, needed, free) = (dir.display(), HumanBytes(needed), HumanBytes(free));
    Err(format!(
        "not enough disk space in {dir}: the run needs {needed} and {free} is free; free some or use --dir"
    )
    .into())
}

/// Writes the dirty data of the file system, such as that of the build, which would otherwise slow the first rows.
pub(crate) fn finish_writeback(dir: &Path) {
    // The next step reports a directory that cannot be used.
    if let Ok(dir) = std::fs::File::open(dir) {
        let _ = rustix::fs::syncfs(dir);
    }
}

/// Raises the soft limit on open files, which workloads with many partitions exceed.
pub(crate) fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, a scenario that reaches the limit reports it.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_default_selects_the_backend_of_a_store() {
        assert_eq!(kseg_io_backends::open("default").unwrap().name(), StoreBuilder::DEFAULT_BACKEND);

        let extended = format!("{},index=mmap", StoreBuilder::DEFAULT_BACKEND);
        assert_eq!(kseg_io_backends::open("default,index=mmap").unwrap().name(), extended);

        for wrong in ["default+direct", "default,", "default,depth=4"] {
            assert_eq!(kseg_io_backends::open(wrong).unwrap_err().given, wrong);
        }
    }

    #[test]
    fn a_full_disk_is_reported_with_both_sizes() {
        assert!(check_space(Path::new("data"), 5, 5).is_ok());
        let error = check_space(Path::new("data"), 1 << 30, 1 << 20).unwrap_err().to_string();
        assert!(error.contains("in data: the run needs 1.00 GiB and 1.00 MiB is free"), "{error}");
    }
}
