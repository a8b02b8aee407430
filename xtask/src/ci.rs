//! `cargo xtask ci`: runs and times the CI steps, and stops at the first failure.
//!
//! The tests and Kafka often wait for disks and timers, so the steps that only need a core run next to them.
//! Most steps share a target directory to reuse earlier builds. Warnings are denied with clippy and rustdoc
//! flags, because changing `RUSTFLAGS` would rebuild everything.

mod test_step;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::conformance::Selection;
use crate::workspace::{LIBRARIES, Workspace};
use crate::{
    Outcome, backends, conformance, crash, fuzz, loom, portable, release, rivals, s3, shell, tidy, upgrade,
    workspace,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// List the steps
    #[arg(long)]
    list: bool,
    /// Run one step
    #[arg(long, value_name = "STEP")]
    only: Option<String>,
    /// Start at this step
    #[arg(long, value_name = "STEP")]
    from: Option<String>,
    /// Skip `cargo test --workspace`
    #[arg(long)]
    without_tests: bool,
    /// Skip the checks that need Java
    #[arg(long)]
    skip_live: bool,
}

struct Step {
    name: &'static str,
    about: &'static str,
    run: fn(&Context) -> Outcome,
}

struct Context {
    workspace: Workspace,
    skip_live: bool,
}

const STEPS: &[Step] = &[
    Step { name: "fmt", about: "rustfmt, --check", run: fmt },
    Step { name: "tidy", about: "project conventions", run: |_| tidy::check() },
    Step {
        name: "test",
        about: "all tests as an ordinary user; as root, then those that mount",
        run: |_| test_step::run(),
    },
    Step {
        name: "backend",
        about: "the store's tests with real files on io_uring with direct I/O",
        run: |_| backends::test_quickly(),
    },
    Step {
        name: "readme",
        about: "each library's README examples run twice, with only that crate",
        run: |c| release::readme::run_in_workspace(&c.workspace),
    },
    Step {
        name: "upgrade",
        about: "the latest release's programs run after the changelog's upgrade steps",
        run: |c| upgrade::check(&c.workspace),
    },
    Step { name: "clippy", about: "clippy, warnings denied, all targets and features", run: clippy },
    Step { name: "s3", about: "the archive on SeaweedFS", run: |_| s3::check() },
    Step { name: "bench", about: "each criterion benchmark runs once", run: bench },
    Step { name: "doc", about: "rustdoc, warnings denied", run: doc },
    Step {
        name: "features",
        about: "no features; each feature of the lowest crates alone",
        run: |c| features(&c.workspace),
    },
    Step {
        name: "msrv",
        about: "the published crates compile with the minimum Rust version",
        run: |_| msrv(),
    },
    Step { name: "loom", about: "concurrency models", run: |c| loom::models(&c.workspace, None, 2, None) },
    Step { name: "loom-example", about: "the example of docs/loom.md", run: |c| loom::example(&c.workspace) },
    Step {
        name: "raft",
        about: "openraft's suite and a cluster on examples/raft",
        run: |c| example(&c.workspace, "raft"),
    },
    Step {
        name: "broker",
        about: "kcat and Kafka's Java client on examples/broker, across a kill",
        run: |c| example(&c.workspace, "broker"),
    },
    Step {
        name: "portable",
        about: "other targets compile; the portable code passes its tests",
        run: |c| portable::check(&c.workspace),
    },
    Step { name: "kills", about: "durable appends survive SIGKILL on every backend", run: kills },
    Step {
        name: "conformance",
        about: "recorded scenarios on two backends, then a running Kafka",
        run: compare_with_kafka,
    },
    Step { name: "fuzz", about: "the fuzz targets compile", run: |_| fuzz::compile() },
    Step { name: "rivals", about: "the comparison with other logs compiles", run: |_| rivals::compile() },
    Step {
        name: "package",
        about: "every crate can be packaged; licences are allowed",
        run: |c| release::quick(&c.workspace),
    },
];

/// The steps that run before all others.
const FIRST_STEPS: [&str; 2] = ["fmt", "tidy"];
/// The steps that run at the lowest priority, next to the rest. `loom` is first, because it has its own target directory and
/// cannot keep Cargo's lock from the tests.
const BACKGROUND_STEPS: [&str; 3] = ["loom", "clippy", "doc"];
/// The steps that are too slow for every change. They run only with `--only`, and in `nightly`.
const NIGHTLY_STEPS: [&str; 8] =
    ["features", "msrv", "loom-example", "raft", "broker", "portable", "fuzz", "rivals"];

pub(crate) fn run(Args { list, only, from, without_tests, skip_live }: Args) -> Outcome {
    if list {
        for step in STEPS {
            let note =
                if NIGHTLY_STEPS.contains(&step.name) { " (only if named, and in nightly)" } else { "" };
            println!("{:<12} {}{note}", step.name, step.about);
        }
        return Ok(());
    }
    let place = |name: &str| {
        STEPS.iter().position(|s| s.name == name).ok_or(format!("unknown step {name}; see --list"))
    };
    let mut steps: Vec<&Step> = STEPS.iter().collect();
    if let Some(name) = only {
        steps = vec![&STEPS[place(&name)?]];
    } else {
        steps.drain(..from.map_or(Ok(0), |name| place(&name))?);
        steps.retain(|s| !NIGHTLY_STEPS.contains(&s.name));
    }
    steps.retain(|s| !(without_tests && s.name == "test"));
    steps.retain(|s| !(skip_live && s.name == "broker"));

    let context = Context { workspace: workspace::load()?, skip_live };
    let start = Instant::now();
    let progress = Progress::default();
    if steps.len() > 1 {
        run_in_lanes(steps, &context, &progress)?;
    } else {
        progress.run(&steps, |step| (step.run)(&context))?;
    }

    println!("== all steps passed");
    for (name, time) in progress.times.into_inner().expect("a step does not panic") {
        println!("{name:<12} {:>7.1} s", time.as_secs_f64());
    }
    println!("{:<12} {:>7.1} s", "total", start.elapsed().as_secs_f64());
    Ok(())
}

/// Runs the tests, and then `conformance` next to the remaining steps. The background steps run during both phases.
fn run_in_lanes(mut steps: Vec<&Step>, context: &Context, progress: &Progress) -> Outcome {
    let first = take(&mut steps, &FIRST_STEPS);
    let background = take(&mut steps, &BACKGROUND_STEPS);
    let tests = take(&mut steps, &["test"]);
    let conformance = take(&mut steps, &["conformance"]);

    let skip_live = context.skip_live;
    let here = |steps| progress.run(steps, |step| (step.run)(context));
    let apart = |steps, niceness| progress.run(steps, |step| run_quietly(step, niceness, skip_live));

    here(&first)?;
    std::thread::scope(|scope| {
        let background = scope.spawn(|| apart(&background, 19));
        here(&tests)?;

        let conformance = scope.spawn(|| apart(&conformance, 0));
        here(&steps)?;

        conformance.join().expect("a step does not panic")?;
        background.join().expect("a step does not panic")
    })
}

/// Removes the steps called `names`, and returns them in that order.
fn take<'s>(steps: &mut Vec<&'s Step>, names: &[&str]) -> Vec<&'s Step> {
    let mut taken = Vec::new();
    for name in names {
        taken.extend(steps.extract_if(.., |step| step.name == *name));
    }
    taken
}

/// The finished steps.
#[derive(Default)]
struct Progress {
    times: Mutex<Vec<(&'static str, Duration)>>,
    /// Relaxed: it publishes no data.
    has_failed: AtomicBool,
}

impl Progress {
    /// Runs `steps` in order, until one fails here or on another thread.
    fn run(&self, steps: &[&Step], run: impl Fn(&Step) -> Outcome) -> Outcome {
        for step in steps.iter().take_while(|_| !self.has_failed.load(Ordering::Relaxed)) {
            println!("== {}: {}", step.name, step.about);
            let start = Instant::now();
            let outcome = run(step).inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed));
            let (verdict, time) = (if outcome.is_ok() { "ok" } else { "FAILED" }, start.elapsed());
            println!("== {}: {verdict} in {:.1} s", step.name, time.as_secs_f64());
            self.times.lock().expect("a step does not panic").push((step.name, time));
            outcome.map_err(|e| format!("step {}: {e}", step.name))?;
        }
        Ok(())
    }
}

/// Runs a step in another process, and prints its output in one piece when it ends.
fn run_quietly(step: &Step, niceness: u8, skip_live: bool) -> Outcome {
    let this = std::env::current_exe().map_err(|e| format!("cannot locate the xtask executable: {e}"))?;
    let mut command = shell::command("sh");
    command.args(["-c", r#"exec nice -n "$@" 2>&1"#, "sh", &niceness.to_string()]);
    command.arg(this).args(["ci", "--only", step.name]);
    let done = command.args(skip_live.then_some("--skip-live")).output().map_err(|e| format!("sh: {e}"))?;
    print!("{}", String::from_utf8_lossy(&done.stdout));
    if done.status.success() { Ok(()) } else { Err(done.status.to_string()) }
}

fn fmt(_: &Context) -> Outcome {
    shell::run(&mut shell::cargo(["fmt", "--all", "--check"]))
}

fn clippy(_: &Context) -> Outcome {
    // `--all-targets` omits a test that does not run by default.
    [&["--all-targets"][..], &["--test=s3", "--test=kafka"]].into_iter().try_for_each(|targets| {
        let mut cargo = shell::cargo(["clippy", "--workspace", "--all-features"]);
        shell::run(cargo.args(targets).args(["--", "-D", "warnings"]))
    })
}

fn doc(_: &Context) -> Outcome {
    let mut cargo = shell::cargo(["doc", "--workspace", "--all-features", "--no-deps"]);
    shell::run(cargo.env("RUSTDOCFLAGS", "-D warnings"))
}

/// Runs clippy on each library crate that has features: with none, then with each feature alone.
/// Higher crates only forward their features, so their combinations are left to the nightly run.
pub(crate) fn features(workspace: &Workspace) -> Outcome {
    for package in workspace.packages.iter().filter(|p| LIBRARIES.contains(&p.name.as_str())) {
        let named: Vec<&str> =
            package.features.keys().map(String::as_str).filter(|f| *f != "default").collect();
        if named.is_empty() {
            continue;
        }
        let forwards = package.dependencies.iter().any(|d| d.path.is_some() && !workspace::is_dev(d));
        for feature in std::iter::once(None).chain(named.iter().filter(|_| !forwards).map(Some)) {
            let mut cargo = shell::cargo(["clippy", "-p", &package.name, "--no-default-features"]);
            if let Some(feature) = feature {
                cargo.args(["--features", feature]);
            }
            shell::run(cargo.args(["--", "-D", "warnings"]))?;
        }
    }
    Ok(())
}

/// Checks the published crates with the toolchain of `rust-version`, which rustup installs if it is missing.
pub(crate) fn msrv() -> Outcome {
    let version = env!("CARGO_PKG_RUST_VERSION");
    if !shell::succeeds("rustup", "--version") {
        return Err(format!("rustup is not on the PATH; it is needed to check with Rust {version}"));
    }
    let there = shell::output(shell::command("rustup").args(["run", version, "rustc", "--version"])).is_ok();
    if !there {
        let mut install = shell::command("rustup");
        install.args(["toolchain", "install", version, "--profile", "minimal", "--no-self-update"]);
        shell::run(&mut install)
            .map_err(|e| format!("cannot install Rust {version}, the minimum supported version: {e}"))?;
    }
    let mut cargo = shell::command("rustup");
    cargo.args(["run", version, "cargo", "check", "--all-features", "--workspace", "--exclude", "xtask"]);
    shell::run(&mut cargo)
}

/// Checks and tests a separate workspace in `examples/`.
pub(crate) fn example(workspace: &Workspace, name: &str) -> Outcome {
    let cargo = |task| {
        let mut cargo = shell::cargo([task, "--manifest-path", &format!("examples/{name}/Cargo.toml")]);
        cargo.env("CARGO_TARGET_DIR", workspace.target.join(name));
        cargo
    };

    shell::run(cargo("fmt").arg("--check"))?;

    // Clippy compiles the example for its tests, so the dependencies need no separate check. Cargo caps the lints of
    // those from a registry.
    let lints = [("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"), ("RUSTFLAGS", "-D warnings")];
    shell::run(cargo("test").arg("--locked").envs(lints))
}

fn kills(_: &Context) -> Outcome {
    crash::BACKENDS.iter().try_for_each(|backend| crash::kill_acknowledged(backend, 20, 1))
}

fn compare_with_kafka(context: &Context) -> Outcome {
    conformance::golden_over_backends(false)?;
    // The nightly run records the scenarios again.
    let live = !context.skip_live;
    conformance::compare(&Selection { live, replay_recorded: false, ..Selection::default() })
}

fn bench(_: &Context) -> Outcome {
    // The test profile reuses the build of the tests.
    shell::run(&mut shell::cargo(["test", "--workspace", "--bench", "*"]))
}
