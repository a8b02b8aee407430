//! Selects the platform code for the target.
//!
//! - `cfg(portable)`: use only calls that are common to Unix systems. `KSEG_PORTABLE=1` forces it on Linux.
//! - `cfg(uring)`: build the io_uring engine.

use std::env;

/// The architectures for which the `io-uring` crate has bindings. `Cargo.toml` has the same list.
const URING_ARCHES: [&str; 5] = ["x86_64", "aarch64", "riscv64", "loongarch64", "powerpc64"];

fn main() {
    println!("cargo::rustc-check-cfg=cfg(portable, uring)");
    println!("cargo::rerun-if-env-changed=KSEG_PORTABLE");
    let is = |name, value| env::var(name).is_ok_and(|found| found == value);
    if !is("CARGO_CFG_TARGET_OS", "linux") || is("KSEG_PORTABLE", "1") {
        println!("cargo::rustc-cfg=portable");
    } else if URING_ARCHES.iter().any(|arch| is("CARGO_CFG_TARGET_ARCH", arch))
        || env::var_os("CARGO_CFG_IO_URING_SKIP_ARCH_CHECK").is_some()
    {
        println!("cargo::rustc-cfg=uring");
    }
}
