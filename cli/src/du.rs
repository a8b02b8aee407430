//! `kseg du`: reports apparent and allocated disk usage.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::Args;
use kseg_log::directory::DirKind;
use kseg_segment::{FileKind, FileName, Suffix, parse_file_name};

use crate::error::{Error, Result};
use crate::ls::{ListArgs, Unit, if_present};
use crate::rows::{Cell, Rows};
use crate::source::Scan;
use crate::target::{Partition, Target, parent};
use crate::ui;

/// Shows disk usage, largest first.
///
/// APPARENT is the sum of file lengths. ALLOCATED is the disk space in use, which is less for sparse files such as the
/// indexes of an active segment. It is split into LOG, INDEX, DELETED (files and folders that await deletion) and OTHER
/// (snapshots, checkpoints, cleaner output and backups). A file with several hard links is counted once per link.
///
/// Exit codes: 0 success, 1 some files could not be read, 2 usage error.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kseg du data --by topic\n  kseg du data/orders-0\n  kseg du /disk1/kafka /disk2/kafka\n  kseg du --server-properties config/server.properties"
)]
pub(crate) struct DuArgs {
    #[command(flatten)]
    listing: ListArgs,
}

#[derive(Default)]
struct Usage {
    files: u64,
    apparent: u64,
    log: u64,
    index: u64,
    deleted: u64,
    other: u64,
}

impl Usage {
    fn add(&mut self, metadata: &fs::Metadata, name: Option<FileName>, folder: Option<DirKind>) {
        self.files += 1;
        self.apparent = self.apparent.saturating_add(metadata.len());
        let class = match (folder, name.map(|name| (name.kind, name.suffix))) {
            (Some(DirKind::Deleted), _) | (_, Some((_, Suffix::Deleted))) => &mut self.deleted,
            (_, Some((FileKind::Log, Suffix::None))) => &mut self.log,
            (_, Some((kind, Suffix::None))) if kind != FileKind::Snapshot => &mut self.index,
            _ => &mut self.other,
        };
        *class += metadata.blocks() * 512;
    }

    fn allocated(&self) -> u64 {
        self.log + self.index + self.deleted + self.other
    }

    fn cells<'a>(&self, name: &'a str) -> [(&'static str, Cell<'a>); 8] {
        [
            ("name", Cell::Text(name)),
            ("allocated", Cell::Size(self.allocated())),
            ("apparent", Cell::Size(self.apparent)),
            ("log", Cell::Size(self.log)),
            ("index", Cell::Size(self.index)),
            ("deleted", Cell::Size(self.deleted)),
            ("other", Cell::Size(self.other)),
            ("files", Cell::Count(self.files)),
        ]
    }
}

pub(crate) fn run(args: &DuArgs) -> Result<bool> {
    let (mut targets, unit) = args.listing.resolve()?;
    let found = std::mem::take(&mut targets.found);
    let mut scan = Scan::new(ui::progress("measuring", 0));
    let (mut groups, mut total) = (Vec::new(), Usage::default());
    for target in &found {
        let Some(roots) = targets.check(target, roots(target, args.listing.topic.is_empty()))? else {
            continue;
        };
        let measured = measure(roots, unit, &mut total, &mut scan)?;
        scan.check_losses(target, &args.listing.topic)?;
        groups.extend(measured.into_iter().map(|(name, usage)| (targets.label(target), name, usage)));
    }
    groups.sort_by_key(|(_, _, usage)| Reverse(usage.allocated()));
    let mut rows = Rows::new(args.listing.json, &scan.bar);
    for (dir, name, usage) in &groups {
        rows.push_in(dir.as_deref(), "usage", &usage.cells(name))?;
    }
    if rows.is_json() {
        rows.push("total", &total.cells("(total)"))?;
    } else {
        rows.push_in(targets.several.then_some("(all)"), "usage", &total.cells("(total)"))?;
    }
    for target in &found {
        let path = target.path();
        let disk = rustix::fs::statvfs(path).map_err(|error| Error::io(path, "statvfs", error.into()));
        if let Some(disk) = scan.check(disk)? {
            let [size, available] =
                [disk.f_blocks, disk.f_bavail].map(|n| Cell::Size(n.saturating_mul(disk.f_frsize)));
            rows.push_in(
                targets.label(target).as_deref(),
                "disk",
                &[("disk_size", size), ("available", available)],
            )?;
        }
    }
    targets.finish(rows, scan)
}

/// Files and folders to measure, each with the partition that it belongs to.
type Roots = BTreeMap<PathBuf, Option<Partition>>;

/// Returns the contents of `target`. `whole` includes the entries of a data directory that are not partitions.
fn roots(target: &Target, whole: bool) -> Result<Roots> {
    let mut roots: Roots = target.partitions().iter().map(|p| (p.path.clone(), Some(p.clone()))).collect();
    match target {
        Target::File(path) => roots.extend([(path.clone(), Some(Partition::at(parent(path))))]),
        Target::DataDir { path, .. } if whole => {
            for child in children(path)? {
                roots.entry(child).or_default();
            }
        }
        _ => {}
    }
    Ok(roots)
}

/// Returns the usage by row name, and adds it to `total`.
fn measure(roots: Roots, unit: Unit, total: &mut Usage, scan: &mut Scan) -> Result<BTreeMap<String, Usage>> {
    scan.bar.inc_length(roots.len() as u64);
    let mut groups = BTreeMap::<String, Usage>::new();
    for (root, partition) in roots {
        let mut pending = vec![(root, 0)];
        while let Some((path, depth)) = pending.pop() {
            // A partition folder may be a symbolic link. Other links are not followed.
            let metadata =
                if depth == 0 && partition.is_some() { path.metadata() } else { path.symlink_metadata() };
            let metadata = if_present(metadata).map_err(|error| Error::io(&path, "stat", error));
            let Some(metadata) = scan.check(metadata)?.flatten() else { continue };
            if metadata.is_dir() {
                pending
                    .extend(scan.check(children(&path))?.into_iter().flatten().map(|path| (path, depth + 1)));
                continue;
            }
            let name = path.file_name().filter(|_| depth <= 1 && partition.is_some());
            let name = name.and_then(|name| parse_file_name(name.to_str()?));
            let group = match (&partition, unit, name) {
                (Some(partition), Unit::Topic, _) => partition.topic().to_owned(),
                (Some(partition), Unit::Partition, _) => partition.name.clone(),
                (Some(partition), Unit::Segment, Some(name)) => {
                    format!("{}/{:020}", partition.name, name.offset.get())
                }
                _ => "(other)".to_owned(),
            };
            for usage in [groups.entry(group).or_default(), &mut *total] {
                usage.add(&metadata, name, partition.as_ref().map(|partition| partition.kind));
            }
        }
        scan.bar.inc(1);
    }
    Ok(groups)
}

fn children(dir: &Path) -> Result<Vec<PathBuf>> {
    if_present(fs::read_dir(dir))
        .and_then(|entries| entries.into_iter().flatten().map(|entry| Ok(entry?.path())).collect())
        .map_err(|error| Error::io(dir, "list", error))
}
