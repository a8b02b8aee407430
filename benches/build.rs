//! Records the compiler version and commit for the reports. The build script of `rivals/logs` also calls it.

use std::path::Path;
use std::process::Command;

pub(crate) fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // An edit in any measured crate changes the uncommitted-changes note.
    rerun_if_changed("src");
    for folder in ["format", "index", "io-backends", "journal", "segment", "log", "cleaner", "store"] {
        rerun_if_changed(&format!("../{folder}/src"));
    }
    let rustc = std::env::var("RUSTC").unwrap_or_else(|_| "rustc".to_owned());
    set_env("KSEG_BENCH_RUSTC", output(&rustc, &["--version"]));
    let log = output("git", &["rev-parse", "--git-path", "logs/HEAD"]);
    log.iter().for_each(|path| rerun_if_changed(path));
    // Ignore the commit if this package was unpacked inside another project's repository.
    let ours = output("git", &["ls-files", "build.rs"]).is_some();
    let commit = output("git", &["rev-parse", "--short=12", "HEAD"]).filter(|_| ours).map(|commit| {
        let changed = output(
            "git",
            &["status", "--porcelain", "--untracked-files=no", "--", "..", ":!../*.md", ":!../*.svg"],
        )
        .is_some();
        if changed { format!("{commit} and changes") } else { commit }
    });
    set_env("KSEG_BENCH_COMMIT", commit);
}

fn rerun_if_changed(path: &str) {
    if let Ok(path) = Path::new(path).canonicalize() {
        println!("cargo:rerun-if-changed={}", path.display());
    }
}

fn set_env(name: &str, value: Option<String>) {
    println!("cargo:rustc-env={name}={}", value.unwrap_or_default());
}

/// Returns a command's trimmed output, or `None` if it fails or prints nothing.
fn output(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (output.status.success() && !text.is_empty()).then_some(text)
}
