//! fio as an independent reference for direct writes.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use kseg_io_backends::{Advice, Backend, Op, OpenHow, StdBackend};
use serde_json::Value;

use crate::contest::{Slice, Work};
use crate::error::{BenchError, expect};

/// Sequential overwrites of a zeroed file with the settings of `uring+direct`: depth 8, registered files and buffers.
#[derive(Debug)]
pub(crate) struct Fio {
    path: PathBuf,
    size: u64,
    block: usize,
}

impl Fio {
    /// Configures passes of about `bytes` in writes of `block` bytes. Returns `None` if fio is not installed.
    pub(crate) fn new(path: PathBuf, block: usize, bytes: u64) -> Option<Fio> {
        let there = Command::new("fio").arg("--version").output().is_ok_and(|output| output.status.success());
        there.then(|| Fio { path, size: (bytes / block as u64).max(1) * block as u64, block })
    }

    /// Zeroes the file, then times one overwrite and a sync, like a pass of the other candidates.
    ///
    /// A time limit would let fio write more per sync, and rewrite blocks that are still in the device's cache.
    fn pass(&self) -> Result<Slice, BenchError> {
        let file = File::create(&self.path).map_err(BenchError::io("create", &self.path))?;
        let zeros = vec![0; self.block];
        let zeroed = (0..self.size).step_by(self.block).try_for_each(|at| file.write_all_at(&zeros, at));
        zeroed.and_then(|()| file.sync_all()).map_err(BenchError::io("write zeros to", &self.path))?;
        // Otherwise fio would evict the cached zeros while its clock runs.
        let evict = Op::Advise { range: 0..self.size, how: Advice::DontNeed };
        StdBackend::default().open(&self.path, OpenHow::Read)?.submit(evict).wait().result?;
        let mut slice = self.run()?;
        expect("the bytes that fio wrote", self.size, slice.units)?;
        let start = Instant::now();
        file.sync_data().map_err(BenchError::io("sync", &self.path))?;
        slice.seconds += start.elapsed().as_secs_f64();
        Ok(slice)
    }

    /// Runs fio with fixed buffers, or without them if the user's locked memory does not allow them. kseg does the same.
    fn run(&self) -> Result<Slice, BenchError> {
        let mut output = self.start(&["--fixedbufs"])?;
        if job_error(&output) == Some(io::ErrorKind::OutOfMemory) {
            output = self.start(&[])?;
        }

        let failed = |why: &str| BenchError::Asked(format!("fio: {why}"));
        if !output.status.success() {
            let cause = job_error(&output).map_or(output.status.to_string(), |kind| kind.to_string());
            return Err(failed(format!("{cause} {}", String::from_utf8_lossy(&output.stderr)).trim()));
        }
        let report = report(&output).ok_or_else(|| failed("its report is not JSON"))?;
        slice(&report).ok_or_else(|| failed("its report does not say what was written"))
    }

    fn start(&self, flags: &[&str]) -> Result<Output, BenchError> {
        let mut command = Command::new("fio");
        command.args(["--name=kseg", "--rw=write", "--ioengine=io_uring", "--direct=1", "--overwrite=1"]);
        command.args(["--registerfiles", "--iodepth=8", "--output-format=json"]).args(flags);
        // kseg's buffers are in huge pages. glibc 2.35 uses them for an allocation that is large enough.
        command.env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1").arg("--iomem_align=4m");
        // fio splits file names at colons.
        command.arg(format!("--filename={}", self.path.display()).replace(':', "\\:"));
        command.arg(format!("--bs={}", self.block));
        command.arg(format!("--size={}", self.size));
        command.output().map_err(BenchError::io("run fio on", &self.path))
    }
}

/// Parses the report, which warnings may precede.
fn report(output: &Output) -> Option<Value> {
    let text = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(&text[text.find('{')?..]).ok()
}

/// Returns the error of the report's only job.
fn job_error(output: &Output) -> Option<io::ErrorKind> {
    let number = report(output)?["jobs"][0]["error"].as_i64().filter(|&number| number != 0)?;
    Some(io::Error::from_raw_os_error(i32::try_from(number).ok()?).kind())
}

/// Extracts the result of the report's only job.
fn slice(report: &Value) -> Option<Slice> {
    let job = &report["jobs"][0];
    let units = job["write"]["io_bytes"].as_u64()?;
    let seconds = job["write"]["runtime"].as_f64()? / 1e3;
    let running = (job["usr_cpu"].as_f64()? + job["sys_cpu"].as_f64()?) / 100.0;
    (seconds > 0.0).then_some(Slice { units, seconds, cpu_seconds: running * seconds, latency: None })
}

impl Work for Fio {
    /// Checks that fio overwrote the zeros at the start of the file.
    fn check(&mut self) -> Result<u64, BenchError> {
        self.pass()?;
        let file = File::open(&self.path).map_err(BenchError::io("open", &self.path))?;
        let mut first = vec![0; 512];
        file.read_exact_at(&mut first, 0).map_err(BenchError::io("read", &self.path))?;
        expect("whether fio has written", 1, u64::from(first.iter().any(|byte| *byte != 0)))?;
        Ok(0)
    }

    fn is_comparable(&self) -> bool {
        false
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut slice = self.pass()?;
        while slice.seconds < at_least.as_secs_f64() {
            let pass = self.pass()?;
            slice.units += pass.units;
            slice.seconds += pass.seconds;
            slice.cpu_seconds += pass.cpu_seconds;
        }
        Ok(slice)
    }
}

impl Drop for Fio {
    fn drop(&mut self) {
        // If this fails, the file is removed with the working directory.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_gives_bytes_elapsed_time_and_cpu_time() {
        let report = r#"{"jobs": [{"usr_cpu": 10.0, "sys_cpu": 15.0,
            "write": {"io_bytes": 1048576, "runtime": 200}}]}"#;
        let report: Value = serde_json::from_str(report).unwrap();
        assert_eq!(
            slice(&report),
            Some(Slice { units: 1 << 20, seconds: 0.2, cpu_seconds: 0.05, latency: None })
        );
        assert_eq!(slice(&serde_json::json!({"jobs": []})), None);
        assert_eq!(slice(&serde_json::json!({"jobs": [{"write": {"io_bytes": 1, "runtime": 0}}]})), None);
    }
}
