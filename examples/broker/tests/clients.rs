//! Runs the broker with real clients. Needs kcat, Java and Maven.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

struct Broker {
    process: Child,
    port: u16,
    arguments: String,
    dir: TempDir,
}

impl Broker {
    fn start(arguments: &str) -> Broker {
        // The default location may not support direct I/O.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let (process, port) = spawn(&dir, 0, arguments);
        Broker { process, port, arguments: arguments.to_owned(), dir }
    }

    fn kill_and_restart(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        (self.process, self.port) = spawn(&self.dir, self.port, &self.arguments);
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    fn try_kcat(&self, arguments: &str, input: &str) -> Output {
        let mut kcat = Command::new("timeout");
        kcat.args(["120", "kcat", "-b", &self.address()]).args(arguments.split(' '));
        let mut kcat =
            kcat.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        kcat.stdin.take().unwrap().write_all(input.as_bytes()).expect("kcat is installed");
        kcat.wait_with_output().unwrap()
    }

    fn kcat(&self, arguments: &str, input: &str) -> String {
        let output = self.try_kcat(arguments, input);
        assert!(output.status.success(), "kcat {arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn consume(&self, topic: &str) -> String {
        self.kcat(&format!("-C -e -X check.crcs=true -X fetch.wait.max.ms=10 -t {topic}"), "")
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts the program, and returns it with its port once it listens.
fn spawn(dir: &TempDir, port: u16, arguments: &str) -> (Child, u16) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_broker"));
    command.arg(dir.path()).args(["--port", &port.to_string()]).args(arguments.split(' '));
    let mut process = command.stdout(Stdio::piped()).spawn().unwrap();

    let line =
        BufReader::new(process.stdout.take().unwrap()).lines().next().expect("the broker starts").unwrap();
    (process, line.strip_prefix("listening on 127.0.0.1:").unwrap().parse().unwrap())
}

#[test]
fn kcat_reads_every_codec_after_a_kill_on_every_backend() {
    for backend in ["std", "uring", "std+direct", "uring+direct", "mmap"] {
        let mut broker = Broker::start(&format!("--topic orders:1 --backend {backend}"));
        let mut expected = String::new();
        for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
            let lines = String::from_iter((0..200).map(|number| format!("{codec} {number}\n")));
            broker.kcat(&format!("-P -t orders -X compression.codec={codec}"), &lines);
            expected += &lines;
        }
        assert_eq!(broker.consume("orders"), expected, "{backend}");

        broker.kill_and_restart();
        broker.kcat("-P -t orders -X enable.idempotence=true", "last\n");
        assert_eq!(broker.consume("orders"), expected + "last\n", "{backend}");
        assert_eq!(broker.consume("orders -o -1"), "last\n");
        assert_eq!(broker.kcat("-Q -t orders:0:1", ""), "orders [0] offset 0\n");
    }
}

#[test]
fn the_java_client_stores_each_record_once_across_a_kill() {
    let kafka =
        Command::new("../../xtask/kafka/kafka").arg("build").stderr(Stdio::inherit()).output().unwrap();
    assert!(kafka.status.success());
    let classes = format!("{0}/harness.jar:{0}/lib/*", String::from_utf8(kafka.stdout).unwrap().trim());

    let mut broker = Broker::start("--topic numbers:2");
    let mut java = Command::new("java");
    java.args(["-cp", &classes, "tests/RoundTrip.java", &broker.address()]);
    let mut java = java.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(java.stdout.take().unwrap()).lines().map(Result::unwrap);

    assert_eq!(lines.next().as_deref(), Some("producing"));
    broker.kill_and_restart();
    writeln!(java.stdin.as_ref().unwrap()).unwrap();

    assert!(java.wait().unwrap().success());
    let count: usize = lines.next().unwrap().parse().unwrap();
    assert_eq!(broker.consume("numbers").lines().count(), count);
}

#[test]
fn retention_and_compaction_run_in_the_background() {
    let compacted = "state:1:cleanup.policy=compact:segment.ms=1:min.cleanable.dirty.ratio=0";
    let broker = Broker::start(&format!(
        "--cleanup-interval-ms 50 --topic {compacted} --topic brief:1:retention.ms=1"
    ));
    broker.kcat("-P -t brief", "expired\n");
    for record in ["a:old\n", "a:new\n", "b:other\n"] {
        broker.kcat("-P -t state -K:", record);
    }

    let deadline = Instant::now() + Duration::from_secs(120);
    while broker.consume("state") != "new\nother\n"
        || broker.kcat("-Q -t brief:0:-2", "") != "brief [0] offset 1\n"
    {
        assert!(Instant::now() < deadline, "the old records remain");
    }
}

#[test]
fn invalid_requests_affect_only_their_client() {
    let broker = Broker::start("--topic orders:1");

    let endless_metadata = b"\0\0\0\x0e\0\x03\0\x01\0\0\0\0\0\0\x7f\xff\xff\xff";
    for request in [&b"\0\0\0\x01"[..], b"GET ", endless_metadata] {
        let mut socket = TcpStream::connect(broker.address()).unwrap();
        socket.write_all(request).unwrap();
        assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    }

    let large = broker.dir.path().join("large");
    std::fs::write(&large, vec![0; 40 << 20]).unwrap();
    let arguments = "-P -t orders -X compression.codec=zstd -X message.max.bytes=100000000";
    let output = broker.try_kcat(&format!("{arguments} {}", large.display()), "");
    assert!(String::from_utf8_lossy(&output.stderr).contains("failed to validate record"), "{output:?}");

    let output = broker.try_kcat("-P -t orders -X acks=2", "refused\n");
    assert!(String::from_utf8_lossy(&output.stderr).contains("Invalid required acks"), "{output:?}");

    broker.kcat("-P -t orders", "valid\n");
    assert_eq!(broker.consume("orders"), "valid\n");
}

#[test]
fn a_signal_causes_a_clean_shutdown() {
    let mut broker = Broker::start("--topic orders:1");
    broker.kcat("-P -t orders", "one\n");

    Command::new("sh").args(["-c", &format!("kill {}", broker.process.id())]).status().unwrap();
    assert!(broker.process.wait().unwrap().success());
    assert!(kseg_log::LogDir::open(broker.dir.path()).unwrap().was_clean());
}

#[test]
fn a_lost_file_stops_the_next_start() {
    for lost in ["orders-0/00000000000000000000.log", "orders-0", "kseg-topics.json"] {
        let mut broker = Broker::start("--topic orders:1");
        // A batch of this size is not in the journal, from which it would be restored.
        broker.kcat("-P -t orders", &"x".repeat(500_000));
        broker.process.kill().unwrap();
        broker.process.wait().unwrap();
        std::fs::rename(broker.dir.path().join(lost), broker.dir.path().join("moved")).unwrap();

        let mut restart = Command::new("timeout");
        restart.args(["30", env!("CARGO_BIN_EXE_broker"), "--port=0"]).arg(broker.dir.path());
        let output = restart.output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{lost}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(lost), "{output:?}");
    }
}
