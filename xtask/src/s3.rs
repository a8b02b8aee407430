//! Runs the S3 tests of `kseg-archive` against SeaweedFS on loopback.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use crate::{Outcome, ports, shell};

const HOST: &str = "127.0.0.1";
const BUCKET: &str = "kseg";
const KEY_ID: &str = "kseg-test-key";
const SECRET: &str = "kseg-test-secret";
const START_WAIT: Duration = Duration::from_secs(120);
/// Runs its arguments until standard input closes, which also happens if this process is killed.
const SUPERVISOR: &str = r#"trap '' HUP INT TERM; "$@" & read -r _; kill -KILL $!; wait"#;

/// A guard that stops the server.
struct Server {
    process: Child,
    /// The server creates these at fixed paths.
    sockets: Vec<String>,
}

impl Drop for Server {
    fn drop(&mut self) {
        // Waiting closes standard input first.
        let _ = self.process.wait();
        self.sockets.iter().for_each(|socket| drop(std::fs::remove_file(socket)));
    }
}

pub(crate) fn check() -> Outcome {
    if !shell::succeeds("weed", "version") {
        return Err("weed is not on the PATH; install SeaweedFS, or use .ci/run".to_owned());
    }
    // With `--workspace`, the dependencies have the same features as in the other tests, and are not built again.
    let tests = || shell::cargo(["test", "--workspace", "--features", "kseg-archive/s3", "--test", "s3"]);
    shell::run(tests().arg("--no-run"))?;
    with_server(|endpoint| {
        shell::run(tests().envs([
            ("KSEG_S3_ENDPOINT", endpoint),
            ("KSEG_S3_BUCKET", BUCKET),
            ("KSEG_S3_KEY_ID", KEY_ID),
            ("KSEG_S3_SECRET", SECRET),
        ]))
    })
}

/// Calls `work` with the endpoint of a new server.
fn with_server(work: impl FnOnce(&str) -> Outcome) -> Outcome {
    let dir = tempfile::tempdir().map_err(|e| format!("temporary directory: {e}"))?;
    let (_server, port) = start(dir.path()).map_err(|error| {
        let log = shell::text(&dir.path().join("log")).unwrap_or_default();
        format!("SeaweedFS did not start: {error}\n{log}")
    })?;
    work(&format!("http://{HOST}:{port}"))
}

/// Starts a server with its files in `dir`, and creates the bucket. Returns the S3 port.
fn start(dir: &Path) -> io::Result<(Server, u16)> {
    let identity = serde_json::json!({"identities": [{
        "name": "kseg",
        "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}],
        "actions": ["Admin", "Read", "Write", "List"],
    }]});
    std::fs::write(dir.join("s3.json"), identity.to_string())?;
    let mut command = shell::command("sh");
    command.current_dir(dir).args([
        "-c",
        SUPERVISOR,
        "sh",
        "weed",
        "server",
        "-dir=.",
        "-s3",
        "-s3.config=s3.json",
    ]);
    command.args([format!("-ip={HOST}"), format!("-ip.bind={HOST}")]);
    command.args(["-master.telemetry=false", "-master.peers=none", "-s3.port.iceberg=0"]);
    command.args(["-master.volumeSizeLimitMB=256", "-volume.max=128", "-volume.minFreeSpace=0"]);
    command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
    let (mut reserved, mut sockets) = (Vec::new(), Vec::new());
    for service in ["s3", "filer", "master", "volume"] {
        for flag in ["port", "port.grpc"] {
            let port = ports::reserve(1)?;
            command.arg(format!("-{service}.{flag}={port}"));
            sockets
                .extend((flag == "port.grpc").then(|| format!("/tmp/seaweedfs-{service}-grpc-{port}.sock")));
            reserved.push(port);
        }
    }
    let (log, s3, filer) = (File::create(dir.join("log"))?, reserved[0], reserved[2]);
    let server = Server {
        process: command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).spawn()?,
        sockets,
    };
    // A bucket is a folder of the filer. Storing a file there also waits for a writable volume.
    let is_ready = || {
        put(filer, &format!("/buckets/{BUCKET}/ready"), &"x".repeat(4096))?;
        TcpStream::connect((HOST, s3))
    };
    let started = Instant::now();
    loop {
        match is_ready() {
            Ok(_) => return Ok((server, s3)),
            Err(error) if started.elapsed() > START_WAIT => return Err(error),
            Err(_) => std::thread::sleep(Duration::from_millis(200)),
        }
    }
}

fn put(port: u16, path: &str, body: &str) -> io::Result<()> {
    let (mut stream, mut reply) = (TcpStream::connect((HOST, port))?, String::new());
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    write!(stream, "PUT {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    stream.read_to_string(&mut reply)?;
    if reply.starts_with("HTTP/1.0 20") { Ok(()) } else { Err(io::Error::other(reply)) }
}
