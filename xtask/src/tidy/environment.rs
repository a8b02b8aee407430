//! Forbids real threads, locks, sleeps and clocks outside the environment, where a simulation or a loom model would miss them.

use std::path::Path;

/// The crates that run completely inside the environment.
const STORAGE: &[&str] = &[
    "kseg-io-backends",
    "kseg-journal",
    "kseg-segment",
    "kseg-log",
    "kseg-repair",
    "kseg-cleaner",
    "kseg-store",
];

/// The environment itself.
const ENVIRONMENT: &[&str] = &["io-backends/src/sync"];

/// The code that only real files reach. It may use `sync::real` and the system's clocks.
const KERNEL: &[&str] = &[
    "io-backends/src/os/",
    "io-backends/src/engine/uring",
    "io-backends/src/engine/mapped",
    "io-backends/src/engine/std_",
];

/// A file, a part of a line in it, and the reason why no model can hang there.
const EXCEPTIONS: &[(&str, &str, &str)] = &[
    ("cleaner/src/sync.rs", "crossbeam_channel::{Receiver", "used only if `is_system`"),
    ("cleaner/src/sync.rs", "std::thread::{Scope, scope}", "a scope without threads does not wait"),
    ("cleaner/src/sync.rs", ".spawn_scoped(", "called only if `is_system`"),
    ("io-backends/src/append/budget.rs", "real::Mutex", "not held across a step of a model"),
    ("io-backends/src/append/cache.rs", "real::Mutex", "not held across a step of a model"),
    ("io-backends/src/append/exclusive.rs", "static SLOTS", "not held across a step of a model"),
    ("log/src/kafka/producer/id_map.rs", "RandomState", "only the keys of a hash map, as by default"),
    ("log/src/sync.rs", "std::sync::OnceLock", "not held across a step of a model"),
    ("segment/src/sync.rs", "std::sync::OnceLock", "not held across a step of a model"),
    ("segment/src/sync.rs", "std::sync::atomic", "the model of `kseg-index` covers an index's words"),
    ("segment/src/sync.rs", "std::thread::panicking", "it does not wait"),
    ("store/src/sync.rs", "type StaticMutex", "not held across a step of a model"),
];

pub(super) fn check(package: &str, file: &Path, text: &str, found: &mut Vec<String>) {
    let path = file.to_string_lossy();
    let is_in = |folders: &[&str]| folders.iter().any(|folder| path.contains(folder));
    let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_test = name.starts_with("test") || name.ends_with("_test.rs") || name.ends_with("_tests.rs");
    let is_storage = STORAGE.contains(&package);
    if is_test || is_in(&["/conformance/"]) || is_in(ENVIRONMENT) || (name == "sync.rs" && !is_storage) {
        return;
    }

    let tests_begin =
        ["#[cfg(test)]\nmod ", "#[cfg(all(test"].iter().filter_map(|mark| text.find(mark)).min();
    for (index, line) in text[..tests_begin.unwrap_or(text.len())].lines().enumerate() {
        let code = line.split("//").next().unwrap_or_default();
        let escapes = takes_locks(code) || (is_storage && !is_in(KERNEL) && uses_system(code));
        let is_excepted = EXCEPTIONS.iter().any(|(own, part, _)| file.ends_with(own) && code.contains(part));

        if escapes && !is_excepted {
            let advice =
                "take locks, atomics, threads, sleeps, clocks and random numbers from the environment";
            found.push(format!("{path}:{}: {advice}, through the crate's sync.rs", index + 1));
        }
    }
}

/// Returns whether a line uses a real clock, random number or process, or waits with an item of `sync::real`.
fn uses_system(code: &str) -> bool {
    let names_any = |names: &[&str]| names.iter().any(|name| code.contains(name));

    let imports_instant = code.contains("std::time::") && code.contains("Instant");
    let waits =
        code.contains("real::") && names_any(&["Mutex", "RwLock", "sleep", "yield_now", "thread", "mpsc"]);
    imports_instant
        || waits
        || names_any(&["SystemTime::now", "EPOCH.elapsed", "clock_gettime", "RandomState", ": PerProcess<"])
}

/// Returns whether a line uses a lock, atomic, channel or thread without going through `sync.rs`. `Arc` and
/// `Weak` are allowed because they appear in public APIs, and `LazyLock` because loom cannot reset statics.
fn takes_locks(code: &str) -> bool {
    const STAY: &[&str] = &["Arc", "Weak", "LazyLock"];
    let std_sync = code.split("std::sync::").skip(1).any(|rest| {
        let (names, _) = rest.strip_prefix('{').unwrap_or(rest).split_once(['}', ';']).unwrap_or((rest, ""));
        names.split(',').any(|name| {
            let name: String = name.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
            !name.is_empty() && !STAY.contains(&name.as_str())
        })
    });
    let imports_threads = code.contains("std::{") && code.contains("thread");
    std_sync
        || imports_threads
        || ["parking_lot::", "crossbeam_channel::", "std::thread"].iter().any(|l| code.contains(l))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(package: &str, file: &str, line: &str) -> usize {
        let mut found = Vec::new();
        check(package, Path::new(file), line, &mut found);
        found.len()
    }

    #[test]
    fn a_storage_crate_cannot_escape_even_in_its_sync_module() {
        for line in [
            "std::thread::sleep(pause);",
            "use std::{mem, thread};",
            "use std::sync::{Arc, Mutex};",
            "type Lock = parking_lot::Mutex<()>;",
            "use std::time::{Duration, Instant};",
            "let now = SystemTime::now();",
            "static ALL: PerProcess<Mutex<()>> = PerProcess::new(Mutex::default);",
            "use crate::sync::real::{AtomicU64, Mutex};",
        ] {
            assert_eq!(findings("kseg-store", "store/src/sync.rs", line), 1, "{line}");
            assert_eq!(findings("kseg-io-backends", "io-backends/src/append.rs", line), 1, "{line}");
            assert_eq!(findings("kseg-io-backends", "io-backends/src/sync/env.rs", line), 0, "{line}");
        }
        assert_eq!(findings("kseg-log", "log/src/a.rs", "use std::sync::{Arc, Weak}; // std::thread"), 0);
    }

    #[test]
    fn every_exception_is_in_use() {
        for (file, part, _) in EXCEPTIONS {
            assert!(
                crate::shell::text(&crate::workspace::root().join(file)).unwrap().contains(part),
                "{file}: {part}"
            );
        }
    }
}
