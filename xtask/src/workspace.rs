//! The workspace's packages and targets, read from `cargo metadata`.

use std::path::{Path, PathBuf};

pub(crate) use cargo_metadata::Package;
use cargo_metadata::{Dependency, DependencyKind, MetadataCommand};

/// The library crates, which the MSRV, feature and source checks apply to.
pub(crate) const LIBRARIES: &[&str] = &[
    "kseg-format",
    "kseg-io-backends",
    "kseg-index",
    "kseg-journal",
    "kseg-segment",
    "kseg-log",
    "kseg-repair",
    "kseg-cleaner",
    "kseg-store",
    "kseg-archive",
    "kseg-forward",
];

/// Returns the workspace root.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("."))
}

/// The workspace as cargo sees it.
#[derive(Debug)]
pub(crate) struct Workspace {
    pub(crate) packages: Vec<Package>,
    pub(crate) target: PathBuf,
}

/// Runs `cargo metadata`.
pub(crate) fn load() -> Result<Workspace, String> {
    load_from(root())
}

/// Runs `cargo metadata` for the workspace in `dir`.
pub(crate) fn load_from(dir: &Path) -> Result<Workspace, String> {
    let metadata = MetadataCommand::new().current_dir(dir).no_deps().exec().map_err(|e| e.to_string())?;
    Ok(Workspace { packages: metadata.packages, target: metadata.target_directory.into() })
}

/// Returns the directory of a package's manifest.
pub(crate) fn folder(package: &Package) -> &Path {
    package.manifest_path.as_std_path().parent().unwrap_or(root())
}

pub(crate) fn is_published(package: &Package) -> bool {
    package.publish.is_none()
}

pub(crate) fn is_dev(dependency: &Dependency) -> bool {
    dependency.kind == DependencyKind::Development
}
