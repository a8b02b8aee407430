//! Parses backend specifications such as `uring+direct,depth=16` and opens the backends they describe.

pub(crate) mod options;

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use crate::append_plan::{AppendPlan, Space};
use crate::backend::{Backend, BackendId};
use crate::engine::memory::MemoryBackend;
use crate::engine::probe_dir;
use crate::engine::std_file::{FileModes, StdBackend};
use crate::error::IoError;
use crate::os::probe::Unavailable;
use crate::spec::options::Options;
use crate::sync::env::require_system;

/// With direct I/O, smaller flushes go through the page cache. Padding would require a truncation and a
/// metadata sync, which cost more than the copy.
const UNALIGNED_MAX: u32 = 64 << 10;

/// With `mmap`, an append of this size is faster with a system call, which needs no zeros first.
const COPIED_MAX: u32 = 2 << 10;

/// The specification that the name `default` stands for.
const STORE_DEFAULT: &str = "std,zeroed=auto,dirty=32m";

/// The I/O mechanism that a backend uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Engine {
    /// Blocking system calls on the calling thread. The default.
    #[default]
    Std,
    /// Asynchronous writes, syncs and reads through io_uring.
    Uring,
    /// An in-memory file system that lasts as long as the backend.
    Memory,
    /// The first of `uring+direct`, `std+direct` and `std` that the kernel and file system support.
    Auto,
    /// Like `Std`, but small appends and lookups copy to and from memory maps. Needs Linux 5.14, and ext4, XFS or tmpfs.
    ///
    /// A full disk is an error. **A device error, or a truncation by another program, can raise `SIGBUS`**, which ends the process.
    Mmap,
}

/// The way in which writes use the page cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Cache {
    /// Written data stays in the page cache. The default.
    #[default]
    Buffered,
    /// Writes and scans bypass the page cache (`O_DIRECT`).
    Direct,
    /// Written data is evicted from the page cache after writeback (`RWF_DONTCACHE`).
    DontCache,
}

/// A description of a backend: its engine, cache mode and options.
///
/// The text form is `ENGINE[+CACHE][,KEY=VALUE...]`, for example `std`, `std+dontcache`,
/// `uring+direct,depth=16`, `memory` or `auto`. See [`Options`] for the keys.
///
/// The name `default` stands for a store's default, `std,zeroed=auto,dirty=32m`. [`BackendSpec::default`] is plain `std`.
///
/// ```
/// use kseg_io_backends::BackendSpec;
///
/// let spec: BackendSpec = "uring+direct,depth=16,zeroed=1m".parse().unwrap();
/// assert_eq!(spec.options.depth, Some(16));
/// assert_eq!(spec.to_string(), "uring+direct,depth=16,zeroed=1m");
/// assert!("std,depth=0".parse::<BackendSpec>().is_err());
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct BackendSpec {
    /// The I/O mechanism.
    pub engine: Engine,
    /// The page cache mode.
    pub cache: Cache,
    /// The tuning options.
    pub options: Options,
}

/// The valid backend names, in the order used by benchmark reports.
const NAMES: [(&str, Engine, Cache); 9] = [
    ("std", Engine::Std, Cache::Buffered),
    ("std+direct", Engine::Std, Cache::Direct),
    ("std+dontcache", Engine::Std, Cache::DontCache),
    ("uring", Engine::Uring, Cache::Buffered),
    ("uring+direct", Engine::Uring, Cache::Direct),
    ("uring+dontcache", Engine::Uring, Cache::DontCache),
    ("mmap", Engine::Mmap, Cache::Buffered),
    ("memory", Engine::Memory, Cache::Buffered),
    ("auto", Engine::Auto, Cache::Buffered),
];

/// An opened backend, with the specification that was selected.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Opened {
    /// The backend.
    pub backend: Arc<dyn Backend>,
    /// The specification in effect. It differs from the requested one only for `auto`.
    pub got: BackendSpec,
    /// The backends that `auto` tried first, in order, each with the reason it was unavailable.
    pub passed_over: Vec<(BackendSpec, SpecError)>,
}

impl BackendSpec {
    /// Returns every valid combination of engine and cache mode, with default options, in the order used by
    /// benchmark reports.
    #[doc(hidden)]
    pub fn all() -> impl Iterator<Item = BackendSpec> {
        NAMES.iter().map(|(_, engine, cache)| BackendSpec::new(*engine, *cache))
    }

    /// Creates a specification with default options.
    #[doc(hidden)]
    pub fn new(engine: Engine, cache: Cache) -> Self {
        Self { engine, cache, options: Options::default() }
    }

    /// Parses a comma-separated list of specifications. A `key=value` item belongs to the preceding backend,
    /// so `std,uring+direct,depth=16,memory` has three entries.
    ///
    /// # Errors
    /// Returns the error of the first invalid specification.
    #[doc(hidden)]
    pub fn parse_list(text: &str) -> Result<Vec<BackendSpec>, SpecError> {
        let mut each: Vec<String> = Vec::new();
        for item in text.split(',').map(str::trim) {
            match each.last_mut() {
                Some(last) if item.contains('=') => {
                    last.push(',');
                    last.push_str(item);
                }
                _ => each.push(item.to_owned()),
            }
        }
        each.iter().map(|item| item.parse()).collect()
    }

    /// Opens the backend. `auto` probes the current directory. Each `memory` backend starts empty.
    ///
    /// # Errors
    /// Same as [`open_in`](Self::open_in), except that an unsupported cache mode is only detected when a file
    /// is opened.
    pub fn open(self) -> Result<Opened, SpecError> {
        self.open_at(None)
    }

    /// Opens the backend after checking that the file system of `dir` supports it.
    ///
    /// If `dir` does not exist, its nearest existing ancestor is checked. `auto` falls back to the next
    /// backend and drops the options that do not apply to it: see [`Opened::got`]. Each `memory` backend
    /// starts empty.
    ///
    /// # Errors
    /// Fails if the combination of engine, cache mode and options is invalid, or if the backend is
    /// unavailable. The error then gives the cause and a remedy.
    pub fn open_in(self, dir: &Path) -> Result<Opened, SpecError> {
        self.open_at(Some(dir))
    }

    fn open_at(self, dir: Option<&Path>) -> Result<Opened, SpecError> {
        // The fields are public, so validate them by parsing their text form.
        self.to_string().parse::<BackendSpec>()?;
        if self.engine != Engine::Memory {
            require_system(format_args!(
                "the backend `{self}` cannot run in a model, because its files outlast an interleaving; \
                 use `memory`, as in `Store::builder().backend(\"memory\")`"
            ));
        }

        if self.engine != Engine::Auto {
            let backend = self.make(dir)?;
            return Ok(Opened { backend, got: self, passed_over: Vec::new() });
        }
        let candidates =
            [(Engine::Uring, Cache::Direct), (Engine::Std, Cache::Direct), (Engine::Std, Cache::Buffered)];
        let mut passed_over = Vec::new();
        for (engine, cache) in candidates {
            let got = BackendSpec { engine, cache, options: self.options.applicable_to(engine, cache) };
            match got.make(Some(dir.unwrap_or(Path::new(".")))) {
                Ok(backend) => return Ok(Opened { backend, got, passed_over }),
                Err(error) => passed_over.push((got, error)),
            }
        }
        Err(passed_over.pop().expect("every candidate failed").1)
    }

    fn make(self, dir: Option<&Path>) -> Result<Arc<dyn Backend>, SpecError> {
        let modes = self.modes();
        let refused =
            |unavailable| SpecError { given: self.to_string(), why: Reason::Unavailable(unavailable, None) };
        if let Some(dir) = dir {
            probe_dir::check(dir, &modes).map_err(|error| self.probe_error(error))?;
        }
        match self.engine {
            Engine::Std | Engine::Mmap | Engine::Auto => {
                Ok(Arc::new(StdBackend::with(self.to_string(), modes)))
            }
            #[cfg(uring)]
            Engine::Uring => {
                let entries = self.options.entries.unwrap_or(64);
                let (inline, all_in_ring) = (self.inline(), self.uses_ring_for_all());
                let registered = self.options.registered.unwrap_or(true);
                let setup = crate::engine::uring::Setup { entries, inline, all_in_ring, registered };
                let backend = crate::engine::uring::UringBackend::with(self.to_string(), modes, setup);
                Ok(Arc::new(backend.map_err(refused)?))
            }
            #[cfg(not(uring))]
            Engine::Uring => Err(refused(Unavailable {
                what: "io_uring",
                probe: "this platform",
                errno: None,
                remedy: "use 64-bit Linux, or the std backend",
            })),
            Engine::Memory => Ok(Arc::new(MemoryBackend::new())),
        }
    }

    #[cold]
    fn probe_error(self, error: IoError) -> SpecError {
        let unavailable = error.io_error().get_ref().and_then(|error| error.downcast_ref::<Unavailable>());
        let why = match unavailable {
            Some(unavailable) => {
                Reason::Unavailable(unavailable.clone(), error.path().parent().map(PathBuf::from))
            }
            None => Reason::Probe(error.to_string()),
        };
        SpecError { given: self.to_string(), why }
    }

    /// Returns the size below which buffered writes run on the calling thread.
    fn inline(self) -> u32 {
        self.options.inline.unwrap_or(64 << 10)
    }

    /// Returns the size of the cache of written bytes. By default, `tail=0` keeps none, and two larger tails fit.
    fn cache_size(self) -> u32 {
        const DEFAULT: u32 = 128 << 20;

        self.options.cache.unwrap_or(match self.options.tail {
            None => DEFAULT,
            Some(0) => 0,
            Some(tail) => DEFAULT.max(tail.saturating_mul(2)),
        })
    }

    /// Returns whether syncs and reads use io_uring. The option `inline` leaves only writes to it.
    fn uses_ring_for_all(self) -> bool {
        self.engine == Engine::Uring && self.options.inline.is_none_or(|inline| inline == 0)
    }

    /// Returns the modes in which a new backend opens files.
    pub(crate) fn modes(self) -> FileModes {
        FileModes {
            direct: self.cache == Cache::Direct,
            dont_cache: self.cache == Cache::DontCache,
            mapped: self.engine == Engine::Mmap,
            mapped_indexes: self.options.mapped_indexes.unwrap_or(self.engine == Engine::Mmap),
            dirty: self.options.dirty,
            plan: self.plan(),
            backend: (self.engine == Engine::Uring || self.cache == Cache::Direct).then(BackendId::new),
        }
    }

    /// Returns the append settings for this backend's files.
    fn plan(self) -> AppendPlan {
        let Options { depth, chunk, tail, preallocate, zeroed, dsync, write_behind, .. } = self.options;
        let direct = self.cache == Cache::Direct;
        let through = dsync == Some(true);
        let base = match (self.engine, direct) {
            (engine, true) => {
                // Both keep 1 MiB in flight. Passing a write to a thread costs more than passing it to the ring.
                let (depth, chunk) = if engine == Engine::Uring { (8, 128 << 10) } else { (4, 256 << 10) };
                AppendPlan {
                    space: Space::Ahead(16 << 20),
                    depth,
                    chunk,
                    cache: self.cache_size(),
                    ..AppendPlan::PLAIN
                }
            }
            (engine, false) => {
                // Write-through behaves like a flush after every write.
                let space = if through { Space::Queued(1 << 20) } else { Space::Grown(16 << 20) };
                let (depth, chunk) = if engine == Engine::Uring { (8, 1 << 20) } else { (1, 1 << 30) };
                AppendPlan { space, depth, chunk, ..AppendPlan::PLAIN }
            }
        };
        let space = match (preallocate, zeroed) {
            (_, Some(step)) => Space::Zeroed(step),
            // A queued append needs its own space before it is accepted.
            (Some(0), None) if direct || self.engine == Engine::Uring => Space::Queued(0),
            (Some(0), None) => Space::None,
            (Some(step), None) => Space::Blocks(step),
            (None, None) => base.space,
        };
        let chunk = chunk.unwrap_or(base.chunk);
        let inline = self.engine == Engine::Uring && self.cache == Cache::Buffered && !through;
        // In a zero-filled file, padding needs no truncation afterwards.
        let padded = !direct || matches!(space, Space::Zeroed(_));
        AppendPlan {
            space,
            depth: depth.unwrap_or(base.depth),
            chunk,
            tail: tail.unwrap_or(base.tail),
            cache: base.cache,
            at_once: if inline { self.inline() } else { 0 },
            unaligned: if padded { 0 } else { UNALIGNED_MAX.min(chunk) },
            through,
            through_commits: if self.engine == Engine::Uring { self.uses_ring_for_all() } else { direct },
            write_behind: write_behind.unwrap_or(base.write_behind),
            zeroed_auto: self.options.zeroed_auto,
            prepare_below: if self.engine == Engine::Mmap { COPIED_MAX } else { 0 },
            pads_streams: self.options.zeroed_auto,
        }
    }
}

impl FromStr for BackendSpec {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        let wrong = |why| SpecError { given: text.to_owned(), why };
        let (name, options) = text.split_once(',').map_or((text, None), |(name, rest)| (name, Some(rest)));
        if name == "default" {
            let expanded = text.replacen(name, STORE_DEFAULT, 1);
            return expanded.parse().map_err(|error: SpecError| wrong(error.why));
        }

        let (_, engine, cache) =
            NAMES.iter().find(|(known, ..)| *known == name).ok_or_else(|| wrong(Reason::Name))?;
        let options = match options {
            Some(options) => options.parse().map_err(|why| wrong(Reason::Option(why)))?,
            None => Options::default(),
        };
        let spec = BackendSpec { engine: *engine, cache: *cache, options };
        options.validate(*engine, *cache).map_err(|why| wrong(Reason::Option(why)))?;
        Ok(spec)
    }
}

impl StdBackend {
    /// Creates the `std` backend with buffered I/O and default options. It is stateless, so all instances are
    /// equivalent. Use [`BackendSpec`] for other settings.
    pub fn new() -> Self {
        let spec = BackendSpec::default();
        Self::with(spec.to_string(), spec.modes())
    }
}

impl Default for StdBackend {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Display for BackendSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = |cache| {
            NAMES.iter().find(move |(_, e, c)| (*e, *c) == (self.engine, cache)).map(|(name, ..)| *name)
        };
        let name = named(self.cache).or_else(|| named(Cache::Buffered)).unwrap_or_default();
        let cache = match (named(self.cache), self.cache) {
            (Some(_), _) | (None, Cache::Buffered) => "",
            (None, Cache::Direct) => "+direct",
            (None, Cache::DontCache) => "+dontcache",
        };
        f.pad(&format!("{name}{cache}{}", self.options))
    }
}

/// Parses `spec`, such as `"std"` or `"uring+direct"`, and opens that backend. See [`BackendSpec::open`].
///
/// # Errors
/// Fails if `spec` is invalid or the backend is unavailable on this system.
pub fn open(spec: &str) -> Result<Arc<dyn Backend>, SpecError> {
    Ok(spec.parse::<BackendSpec>()?.open()?.backend)
}

/// An error for a backend specification that is invalid or unavailable on this system.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpecError {
    /// The rejected specification.
    pub given: String,
    why: Reason,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Reason {
    Name,
    Option(String),
    /// Includes the probed directory if the cause is its file system.
    Unavailable(Unavailable, Option<PathBuf>),
    Probe(String),
}

impl SpecError {
    /// Returns the cause and a remedy if the specification is valid but this system does not support it.
    #[doc(hidden)]
    pub fn unavailable(&self) -> Option<&Unavailable> {
        match &self.why {
            Reason::Unavailable(unavailable, _) => Some(unavailable),
            _ => None,
        }
    }
}

/// Prints the message, because `main` shows a returned error in this form.
impl fmt::Debug for SpecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for SpecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.why {
            Reason::Name => {
                write!(f, "unknown backend {:?}; valid backends:", self.given)?;
                for (index, (name, ..)) in NAMES.iter().enumerate() {
                    write!(f, "{}{name}", if index == 0 { " " } else { ", " })?;
                }
                f.write_str(", default")
            }
            Reason::Option(why) => write!(f, "{}: {why}", self.given),
            Reason::Unavailable(unavailable, None) => write!(f, "backend {}: {unavailable}", self.given),
            Reason::Unavailable(unavailable, Some(dir)) => {
                write!(f, "backend {} in {}: {unavailable}", self.given, dir.display())
            }
            Reason::Probe(why) => write!(f, "backend {}: {why}", self.given),
        }
    }
}

impl Error for SpecError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match &self.why {
            Reason::Unavailable(unavailable, _) => Some(unavailable),
            _ => None,
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn every_backend_is_found_by_the_name_it_prints() {
        for spec in BackendSpec::all() {
            assert_eq!(spec.to_string().parse(), Ok(spec));
        }
        for name in ["std", "memory"] {
            assert_eq!(open(name).unwrap().name(), name);
        }
    }

    #[test]
    fn the_error_for_an_unknown_name_lists_the_valid_ones() {
        for text in ["", "posix", "STD", " std", "std+", "memory+direct", "std direct"] {
            let error = open(text).unwrap_err().to_string();
            assert!(error.contains(&format!("{text:?}")) && error.contains("std, std+direct"), "{error}");
        }
    }

    #[test]
    fn an_invalid_spec_built_in_code_does_not_open() {
        for (engine, cache, name) in [
            (Engine::Memory, Cache::Direct, "memory+direct"),
            (Engine::Memory, Cache::DontCache, "memory+dontcache"),
            (Engine::Auto, Cache::Direct, "auto+direct"),
        ] {
            let error = BackendSpec::new(engine, cache).open().unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        }
        let options = [
            Options { depth: Some(4), ..Options::default() },
            Options { zeroed: Some(0), ..Options::default() },
            Options { zeroed: Some(4096), preallocate: Some(4096), ..Options::default() },
        ];
        for options in options {
            let spec = BackendSpec { options, ..BackendSpec::default() };
            assert!(spec.open().is_err(), "{spec}");
        }
    }

    #[test]
    fn options_of_a_list_stay_with_their_backend() {
        let list = BackendSpec::parse_list("std, uring+direct,depth=16,zeroed=1m,memory").unwrap();
        let texts: Vec<String> = list.iter().map(BackendSpec::to_string).collect();
        assert_eq!(texts, ["std", "uring+direct,depth=16,zeroed=1m", "memory"]);
        assert!(BackendSpec::parse_list("depth=16").is_err());
    }

    #[test]
    fn auto_selects_an_available_backend_and_reports_it() {
        let dir = tempfile::tempdir().unwrap();
        let opened = "auto".parse::<BackendSpec>().unwrap().open_in(dir.path()).unwrap();
        assert_eq!(opened.backend.name(), opened.got.to_string());
        for (candidate, error) in &opened.passed_over {
            assert_ne!(*candidate, opened.got);
            assert!(error.unavailable().is_some(), "{error}");
        }
        // Options that do not apply to the selected backend are dropped.
        for text in [
            "auto,depth=16,chunk=64k,tail=0,registered=off,entries=8,zeroed=64k",
            "auto,preallocate=1m,dsync=on",
        ] {
            for dir in [dir.path(), Path::new("/dev/shm")].into_iter().filter(|dir| dir.exists()) {
                let opened = text.parse::<BackendSpec>().unwrap().open_in(dir).unwrap();
                assert_eq!(opened.got.to_string().parse(), Ok(opened.got), "{text}");
                assert_eq!(opened.backend.name(), opened.got.to_string());
            }
        }
        let later = "auto".parse::<BackendSpec>().unwrap().open_in(&dir.path().join("a/b")).unwrap();
        assert_eq!(later.got, opened.got);
    }
}
