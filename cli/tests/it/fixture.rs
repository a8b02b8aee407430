//! A data directory named `d` in a temporary folder, and commands that run against it.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::run::{folder, kseg_in};

pub(crate) struct Fixture(tempfile::TempDir);

/// The output of a command.
pub(crate) struct Printed {
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Printed {
    pub(crate) fn json(&self) -> Vec<Value> {
        self.out.lines().map(|line| serde_json::from_str(line).expect("a JSON line")).collect()
    }
}

#[track_caller]
pub(crate) fn assert_has(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in:\n{text}");
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        Fixture(folder())
    }

    /// Unpacks what Kafka 4.3.1 left after a clean shutdown. The metadata log is in `meta`.
    pub(crate) fn from_kafka() -> Fixture {
        let fixture = Fixture::unpack("clean");
        fs::rename(fixture.path("data"), fixture.path("d")).expect("rename");
        fixture
    }

    /// Unpacks an archive of a real broker's directories.
    pub(crate) fn unpack(name: &str) -> Fixture {
        let fixture = Fixture::new();
        let archive = format!("{}/../xtask/kafka/golden-broker/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let mut tar = Command::new("tar");
        tar.arg("xzf").arg(archive).arg("--strip-components=1").current_dir(fixture.path(""));
        assert!(tar.status().expect("tar").success());
        fixture
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect("read")
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("write");
    }

    pub(crate) fn remove(&self, name: &str) {
        fs::remove_file(self.path(name)).expect("remove");
    }

    /// Runs `kseg` with space-separated arguments and checks its exit code.
    #[track_caller]
    pub(crate) fn run(&self, args: &str, input: &str, code: i32) -> Printed {
        let output = kseg_in(self.0.path(), &args.split_whitespace().collect::<Vec<_>>(), input.as_bytes());
        let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
        assert_eq!(output.status.code(), Some(code), "kseg {args}: {err}");
        Printed { out, err }
    }

    #[track_caller]
    pub(crate) fn ok(&self, args: &str) -> Printed {
        self.run(args, "", 0)
    }

    /// Appends 30 records from 2020 that cycle through `keys` keys, in segments 0, 10 and 20.
    pub(crate) fn fill(&self, partition: &str, keys: usize) {
        let args = format!(
            "append d/{partition} -q --format key-value --timestamps field --linger 99999 --set segment.ms=1"
        );
        for base in [0, 10, 20] {
            let lines: String =
                (base..base + 10).map(|n| format!("16000000000{base:02}\tk{}\tv{n}\n", n % keys)).collect();
            self.run(&args, &lines, 0);
        }
    }

    /// Leaves only Kafka's files to describe `d`.
    pub(crate) fn remove_manifest(&self) {
        crate::run::remove_manifest(&self.path("d"));
    }

    /// Turns `d` into the directory of a broker whose configuration is unknown.
    pub(crate) fn mark_as_broker(&self) {
        self.remove_manifest();
        self.write("d/meta.properties", "version=0\nbroker.id=1\n");
    }

    pub(crate) fn count(&self, partition: &str) -> usize {
        self.ok(&format!("cat d/{partition} --json")).out.lines().count()
    }
}
