//! Compares the I/O backends on this machine and recommends one.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    kseg_bench::main_with(std::env::args_os(), Vec::new())
}
