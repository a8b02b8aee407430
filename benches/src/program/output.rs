//! Checks the report destinations before a run and writes them afterwards.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::program::args::{Args, default_dir};
use crate::program::baseline::Changes;
use crate::program::model::Run;
use crate::program::{
    Result, capacity, charts, csv_report, design, html, json_report, markdown, terminal, time_series,
};

/// A file name and the function that renders it from a run and its changes since the baseline. An empty file is skipped.
type Format = (&'static str, fn(&Run, Option<&Changes>) -> Result<String>);

const JSON: Format = ("report.json", json_report::render);
/// Takes the place of [`JSON`] if that file is the baseline.
const NEW_JSON: Format = ("report.new.json", json_report::render);
const CSV: Format = ("report.csv", csv_report::render);
const HTML: Format = ("report.html", html::render);
const FIGURES: Format = ("figures.md", |run, _| Ok(markdown::render(run)));
const CHART: Format = ("throughput.svg", |run, _| charts::overview(run));
const LATENCY: Format = ("latency.svg", |run, _| Ok(time_series::latency(run)?.unwrap_or_default()));
const DESIGN: Format = ("design.svg", |run, _| Ok(design::chart(run)?.unwrap_or_default()));
const LOAD: Format = ("load.svg", |run, _| Ok(capacity::chart(run)?.unwrap_or_default()));

pub(crate) struct Output {
    dir: PathBuf,
    formats: &'static [Format],
    json: Option<PathBuf>,
    /// Whether `--json` names standard output.
    pub(crate) prints_json: bool,
}

impl Output {
    /// Verifies that every destination is writable, without changing any.
    pub(crate) fn check(args: &Args) -> Result<Output> {
        let dir = args.out.clone().unwrap_or_else(default_dir);
        let is_baseline = |path: &Path| args.baseline.as_deref().is_some_and(|old| is_same_file(old, path));
        let mut formats: &[Format] = if args.render.is_some() {
            &[CSV, HTML, FIGURES, CHART, LATENCY, DESIGN, LOAD]
        } else if is_baseline(&dir.join(JSON.0)) {
            &[NEW_JSON, CSV, HTML]
        } else {
            &[JSON, CSV, HTML]
        };
        let prints_json = args.json.as_deref().is_some_and(is_stdout);
        let json = args.json.clone().filter(|_| !prints_json);

        let mut paths = formats.iter().map(|(name, _)| dir.join(name)).chain(json.clone());
        if let Some(path) = paths.find(|path| is_baseline(path)) {
            let path = path.display();
            return Err(
                format!("the run would overwrite its baseline {path}; use another --json or --out").into()
            );
        }

        match json.as_deref().map(|path| (path, folder_of(path))) {
            Some((path, folder)) if folder.is_dir() => check_file(path).map_err(failed(path))?,
            Some((_, folder)) => check_dir(folder, &[])?,
            None => {}
        }
        match check_dir(&dir, formats) {
            // Measuring another disk from a read-only working directory is valid.
            Err(error) if args.out.is_none() && args.dir.is_some() => {
                terminal::log(&format!("kseg-bench: {error}; use --out to get the report files"));
                formats = &[];
            }
            result => result?,
        }
        Ok(Output { dir, formats, json, prints_json })
    }

    /// Writes the JSON report to standard output, if that was requested.
    pub(crate) fn print_json(&self, run: &Run, changes: Option<&Changes>) -> Result<()> {
        if self.prints_json {
            terminal::write_stdout(&json_report::render(run, changes)?)?;
        }
        Ok(())
    }

    /// Writes the reports and returns their paths. If no scenario finished, only `--json` is written.
    pub(crate) fn write(&self, run: &Run, changes: Option<&Changes>) -> Result<Vec<PathBuf>> {
        let mut written = Vec::new();
        if let Some(path) = &self.json {
            fs::create_dir_all(folder_of(path)).map_err(failed(path))?;
            // Written in place, because it may be a pipe or a device.
            fs::write(path, json_report::render(run, changes)?).map_err(failed(path))?;
            written.push(path.clone());
        }
        if run.scenarios.iter().any(|scenario| !scenario.candidates().is_empty()) {
            for (name, render) in self.formats {
                let path = self.dir.join(name);
                let mut text = render(run, changes)?;
                if text.is_empty() {
                    continue;
                }
                if *name == FIGURES.0 && path.exists() {
                    text += markdown::other_sections(&fs::read_to_string(&path).map_err(failed(&path))?);
                }
                self.replace(&path, &text).map_err(failed(&path))?;
                written.push(path);
            }
        }
        Ok(written)
    }

    /// Replaces a file atomically, so a full disk leaves the earlier report intact.
    fn replace(&self, path: &Path, text: &str) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let mut file =
            tempfile::Builder::new().permissions(Permissions::from_mode(0o666)).tempfile_in(&self.dir)?;
        file.write_all(text.as_bytes())?;
        file.persist(path)?;
        Ok(())
    }
}

/// Returns whether `path` is `-` or another name of standard output, such as `/dev/stdout`.
fn is_stdout(path: &Path) -> bool {
    let is_its_file = file_id(path).is_some_and(|own| rustix::fs::fstat(io::stdout()).map(id) == Ok(own));
    path == Path::new("-") || (is_its_file && path != Path::new("/dev/null"))
}

/// Returns whether `path` is the file of `baseline`, which is standard input if it is `-`.
fn is_same_file(baseline: &Path, path: &Path) -> bool {
    let read = if baseline == Path::new("-") {
        rustix::fs::fstat(io::stdin()).ok().map(id)
    } else {
        file_id(baseline)
    };
    read.is_some() && read == file_id(path)
}

fn file_id(path: &Path) -> Option<(u64, u64)> {
    rustix::fs::stat(path).ok().map(id)
}

fn id(stat: rustix::fs::Stat) -> (u64, u64) {
    (stat.st_dev, stat.st_ino)
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn check_dir(dir: &Path, formats: &[Format]) -> Result<()> {
    let existing = dir.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("."));
    tempfile::tempfile_in(existing).map_err(failed(dir))?;
    for path in formats.iter().map(|(name, _)| dir.join(name)).filter(|path| path.exists()) {
        check_file(&path).map_err(failed(&path))?;
    }
    Ok(())
}

fn check_file(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_err() {
        fs::File::create_new(path)?;
        fs::remove_file(path)?;
    } else if path.is_file() || path.is_dir() {
        OpenOptions::new().write(true).open(path)?;
    }
    Ok(())
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("cannot write to {}: {error}", path.display())
}
