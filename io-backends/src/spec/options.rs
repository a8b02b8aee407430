//! Parsing and validation of backend options.

use std::fmt;
use std::str::FromStr;

use crate::spec::{Cache, Engine};
use crate::units::parse_size;

/// The tuning options of a backend, written after its name as comma-separated `key=value` pairs.
///
/// Sizes are in bytes, with an optional unit. `k` and `KiB` are 1,024 bytes, `kB` is 1,000, and larger units follow the same
/// rule. `None` selects the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Options {
    /// `depth`: the maximum number of in-flight writes per file. Range: 1 to 1024. Default: 8. Requires
    /// `uring`.
    pub depth: Option<u32>,
    /// `entries`: the operations that fit into the submission queue. Range: 1 to 32768. Default: 64. Requires `uring`.
    ///
    /// Some kernels count the queues as locked memory, even with `registered=off`.
    pub entries: Option<u32>,
    /// `inline`: the size below which writes run on the calling thread, which is cheaper than using the ring. Range: 0
    /// (never) to 64m. Default: 64k. Requires `uring`.
    ///
    /// For direct writes, the threshold is at most 16k and at most `chunk`. Setting any size other than 0 also keeps syncs,
    /// commits and reads out of the ring.
    pub inline: Option<u32>,
    /// `registered`: whether to register the buffers of direct I/O with the ring. Default: `on` if the kernel allows it,
    /// which [`Activity`](crate::Activity) shows. Requires `uring`.
    ///
    /// The 4 MiB of buffers count as locked memory. Above that limit, they are used without registration.
    pub registered: Option<bool>,
    /// `chunk`: the maximum size of one write. With `+direct`, also the amount buffered before a write starts
    /// without a flush. Range: 4k to 64m. Default: 128k with `uring+direct`, 256k with `std+direct`, otherwise 1m.
    /// Requires `uring` or `+direct`.
    ///
    /// A padded commit can be four times as large. With `+direct`, a larger size speeds up streams and delays other writers' commits.
    pub chunk: Option<u32>,
    /// `cache`: the memory for the recently written bytes of all files, from which readers are served. It fills only while the
    /// backend has readers. Range: 0 to 2048m. Default: 128m. Requires `+direct`.
    pub cache: Option<u32>,
    /// `tail`: the number of recently written bytes that each file keeps in that cache even without readers. Range: 0 to 1024m.
    /// Default: none. Requires `+direct`.
    ///
    /// Unless `cache` is set, `tail=0` turns the cache off, and a large tail raises it to twice the tail.
    pub tail: Option<u32>,
    /// `preallocate`: the step size for allocating blocks in advance, without changing the file length.
    /// Range: 0 (off) to 1024m. Unused space is released when the file is sealed or closed. An append that is queued
    /// always allocates its own blocks.
    ///
    /// | Case | Default |
    /// |---|---|
    /// | buffered on ext4 | a quarter of the file size, up to 16m, once the file has 8 MiB and while flushes are rare |
    /// | queued `uring` writes | grows with the appended bytes, up to 16m on ext4 and 1m elsewhere |
    /// | `+direct` | grows with the appended bytes up to 16m, and extends the length unless flushes are frequent |
    /// | otherwise | off |
    pub preallocate: Option<u32>,
    /// `zeroed`: the step size for writing zeros in advance, so that small durable appends change no
    /// metadata. The file is longer than its contents until it is sealed. Range: 4k to 1024m. Default: off.
    /// Conflicts with `preallocate`, `mmap` and `memory`.
    pub zeroed: Option<u32>,
    /// `zeroed=auto`: writes zeros in advance only on ext4 and XFS, after eight consecutive syncs of at most 16 KiB.
    /// The step grows with the data, up to 256 KiB. It also pads an unsynced stream with up to 64 KiB of zeros, where that gives it
    /// large folios. Requires `mmap`, or `std` without a cache mode or `dsync`.
    pub zeroed_auto: bool,
    /// `dsync`: whether every write is durable on completion (`RWF_DSYNC`). Default: `off`. Conflicts with `mmap` and `memory`.
    pub dsync: Option<bool>,
    /// `writebehind`: the number of new bytes after which kernel writeback is started. Range: 64k to 1024m.
    /// Default: off. Requires `std` or `uring`, and conflicts with `+direct`.
    pub write_behind: Option<u32>,
    /// `dirty`: the limit on the unwritten bytes of all files that one backend instance has open. A background job
    /// writes them continuously, and writes wait for it at the limit. Range: 1m to 1024m. Default: off. Conflicts with
    /// `+dontcache` and `dsync`.
    ///
    /// The limit includes the bytes in the device's cache. The job writes units of 64 KiB, so each file can exceed the limit by that much.
    pub dirty: Option<u32>,
    /// `index`: whether the indexes of segments are memory maps, as in Kafka (`mmap`), or use reads, writes and a cache
    /// (`cache`). Default: `mmap` with that engine, otherwise `cache`. **With a map, a disk fault can raise `SIGBUS`.**
    pub mapped_indexes: Option<bool>,
}

const GIB: u32 = 1 << 30;

impl Options {
    /// Checks that every option that is set applies to the engine and cache mode.
    pub(crate) fn validate(&self, engine: Engine, cache: Cache) -> Result<(), String> {
        let (uring, direct) = (engine == Engine::Uring, cache == Cache::Direct);
        let auto = engine == Engine::Auto;
        let files = engine != Engine::Memory;
        let plain = matches!((engine, cache), (Engine::Std | Engine::Mmap, Cache::Buffered))
            && self.dsync != Some(true);
        let is_bounded = files && !auto && cache != Cache::DontCache && self.dsync != Some(true);
        if engine == Engine::Mmap && (self.zeroed.is_some() || self.dsync == Some(true)) {
            return Err("a size for zeroed, and dsync, require std or uring".to_owned());
        }
        let misplaced = [
            ("depth", self.depth.is_some(), uring || auto, "uring"),
            ("entries", self.entries.is_some(), uring || auto, "uring"),
            ("inline", self.inline.is_some(), uring, "uring"),
            ("registered", self.registered.is_some(), uring || auto, "uring"),
            ("chunk", self.chunk.is_some(), uring || direct || auto, "uring or +direct"),
            ("cache", self.cache.is_some(), direct || auto, "+direct"),
            ("tail", self.tail.is_some(), direct || auto, "+direct"),
            ("preallocate", self.preallocate.is_some(), files, "a backend other than memory"),
            (
                "zeroed",
                self.zeroed.is_some(),
                files && self.preallocate.is_none(),
                "a backend other than memory, and conflicts with preallocate",
            ),
            ("zeroed=auto", self.zeroed_auto, plain, "std without a cache mode or dsync"),
            ("dirty", self.dirty.is_some(), is_bounded, "std or uring without +dontcache or dsync"),
            ("index", self.mapped_indexes.is_some(), files, "a backend other than memory"),
            ("dsync", self.dsync.is_some(), files, "a backend other than memory"),
            (
                "writebehind",
                self.write_behind.is_some(),
                files && !direct && !auto,
                "std or uring without +direct",
            ),
        ];
        match misplaced.into_iter().find(|(_, set, suits, _)| *set && !suits) {
            Some((key, .., with)) => Err(format!("option {key} requires {with}")),
            None => Ok(()),
        }
    }

    /// Returns only the options that apply to the engine and cache mode.
    pub(crate) fn applicable_to(&self, engine: Engine, cache: Cache) -> Options {
        let text = self.to_string();
        text.split(',').skip(1).fold(Options::default(), |kept, item| {
            let mut more = kept;
            let suits = more.set(item).and_then(|()| more.validate(engine, cache));
            if suits.is_ok() { more } else { kept }
        })
    }

    /// Returns whether the option `key` is set.
    fn has(&self, key: &str) -> bool {
        self.to_string().split(',').any(|item| item.split_once('=').is_some_and(|(other, _)| other == key))
    }

    fn set(&mut self, item: &str) -> Result<(), String> {
        let (key, value) = item.split_once('=').ok_or_else(|| format!("{item:?} is not key=value"))?;
        if self.has(key) {
            return Err(format!("{key} is given twice"));
        }
        let count = |max: u32| match value.parse() {
            Ok(count) if (1..=max).contains(&count) => Ok(Some(count)),
            _ => Err(format!("{key} must be a whole number from 1 to {max}, not {value:?}")),
        };
        let size = |from: u32, to: u32| match parse_size::<u64>(value).map(u32::try_from) {
            Ok(Ok(bytes)) if (from..=to).contains(&bytes) => Ok(Some(bytes)),
            Ok(_) => Err(format!("{key} must be from {} to {}, not {value:?}", Size(from), Size(to))),
            Err(error) => Err(format!("{key}: {error}")),
        };
        let switch = || match value {
            "on" => Ok(Some(true)),
            "off" => Ok(Some(false)),
            _ => Err(format!("{key} must be on or off, not {value:?}")),
        };
        match key {
            "depth" => self.depth = count(1024)?,
            "entries" => self.entries = count(32_768)?,
            "inline" => self.inline = size(0, 64 << 20)?,
            "registered" => self.registered = switch()?,
            "chunk" => self.chunk = size(4 << 10, 64 << 20)?,
            "cache" => self.cache = size(0, 2 * GIB)?,
            "tail" => self.tail = size(0, GIB)?,
            "preallocate" => self.preallocate = size(0, GIB)?,
            "zeroed" if value == "auto" => self.zeroed_auto = true,
            "zeroed" => self.zeroed = size(4 << 10, GIB)?,
            "writebehind" => self.write_behind = size(64 << 10, GIB)?,
            "dirty" => self.dirty = size(1 << 20, GIB)?,
            "index" if matches!(value, "mmap" | "cache") => self.mapped_indexes = Some(value == "mmap"),
            "index" => return Err(format!("index must be mmap or cache, not {value:?}")),
            "dsync" => self.dsync = switch()?,
            _ => {
                let known = "depth, entries, inline, registered, chunk, cache, tail, preallocate, zeroed, dsync, writebehind, dirty, index";
                return Err(format!("unknown option {key:?}; valid options: {known}"));
            }
        }
        Ok(())
    }
}

/// A byte count that displays with a `k` or `m` suffix.
struct Size(u32);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => f.write_str("0"),
            bytes if bytes.is_multiple_of(1 << 20) => write!(f, "{}m", bytes >> 20),
            bytes if bytes.is_multiple_of(1 << 10) => write!(f, "{}k", bytes >> 10),
            bytes => write!(f, "{bytes}"),
        }
    }
}

impl FromStr for Options {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut options = Options::default();
        text.split(',').try_for_each(|item| options.set(item))?;
        Ok(options)
    }
}

impl fmt::Display for Options {
    /// Writes `,key=value` for each option that is set.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (key, count) in [("depth", self.depth), ("entries", self.entries)] {
            if let Some(count) = count {
                write!(f, ",{key}={count}")?;
            }
        }
        let sizes = [
            ("inline", self.inline),
            ("chunk", self.chunk),
            ("cache", self.cache),
            ("tail", self.tail),
            ("preallocate", self.preallocate),
            ("zeroed", self.zeroed),
            ("writebehind", self.write_behind),
        ];
        for (key, bytes) in sizes {
            if let Some(bytes) = bytes {
                write!(f, ",{key}={}", Size(bytes))?;
            }
        }
        if self.zeroed_auto {
            f.write_str(",zeroed=auto")?;
        }
        if let Some(bytes) = self.dirty {
            write!(f, ",dirty={}", Size(bytes))?;
        }
        if let Some(is_mapped) = self.mapped_indexes {
            f.write_str(if is_mapped { ",index=mmap" } else { ",index=cache" })?;
        }
        for (key, on) in [("registered", self.registered), ("dsync", self.dsync)] {
            if let Some(on) = on {
                write!(f, ",{key}={}", if on { "on" } else { "off" })?;
            }
        }
        Ok(())
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use crate::spec::BackendSpec;

    #[test]
    fn options_print_as_they_parse() {
        for text in [
            "std,preallocate=16m",
            "std,zeroed=1m,dsync=on",
            "std,zeroed=auto,dirty=8m",
            "std,writebehind=1m",
            "uring,index=mmap",
            "mmap,index=cache",
            "std+direct,chunk=64k,tail=0",
            "uring+direct,cache=2048m",
            "uring,depth=16,entries=8,chunk=1000k,dsync=off",
            "uring+direct,depth=4,preallocate=0",
            "auto,zeroed=4k",
            "uring,depth=1023,entries=32,chunk=5000",
            "uring,inline=0,registered=off",
            "uring+direct,chunk=1m,registered=on,dsync=on",
        ] {
            assert_eq!(text.parse::<BackendSpec>().unwrap().to_string(), text);
        }
        let odd = "std,zeroed=1024k".parse::<BackendSpec>().unwrap();
        assert_eq!(odd.to_string(), "std,zeroed=1m");
        assert_eq!(odd.to_string().parse(), Ok(odd));
        assert_eq!("std,zeroed=1MiB".parse(), Ok(odd));
        assert_eq!("std,zeroed=1MB".parse::<BackendSpec>().unwrap().options.zeroed, Some(1_000_000));
    }

    #[test]
    fn invalid_options_are_rejected_with_a_reason() {
        for (text, reason) in [
            ("std,", "is not key=value"),
            ("std,depth", "is not key=value"),
            ("std,depth=4", "depth requires"),
            ("memory,zeroed=1m", "zeroed requires"),
            ("std,preallocate=1m,zeroed=1m", "zeroed requires"),
            ("uring,zeroed=auto", "zeroed=auto requires std"),
            ("std,zeroed=auto,zeroed=1m", "zeroed is given twice"),
            ("uring+dontcache,dirty=8m", "dirty requires std or uring"),
            ("std,cache=1m", "cache requires +direct"),
            ("std,tail=1m", "tail requires"),
            ("std,depth=4", "requires uring"),
            ("uring,depth=4,depth=8", "depth is given twice"),
            ("std,zeroed=1m,dsync=on,zeroed=1m", "zeroed is given twice"),
            ("uring,depth=0", "from 1 to 1024"),
            ("uring,depth=1025", "from 1 to 1024"),
            ("uring,depth=1k", "whole number"),
            ("uring,depth=", "whole number"),
            ("uring,depth=k", "whole number"),
            ("uring,entries=4294967296", "whole number"),
            ("std,zeroed=4194304k", "from 4k to 1024m"),
            ("std,zeroed=2g", "from 4k to 1024m"),
            ("std,zeroed=8.192", "zeroed: the comma, point or space"),
            ("std,index=on", "index must be mmap or cache"),
            ("memory,index=mmap", "index requires"),
            ("std,dsync=yes", "dsync must be on or off"),
            ("uring,registered=1", "registered must be on or off"),
            ("std,registered=off", "registered requires"),
            ("std+direct,inline=4k", "inline requires"),
            ("auto,inline=4k", "inline requires"),
            ("std,linger=4", "valid options: depth"),
        ] {
            let error = text.parse::<BackendSpec>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
