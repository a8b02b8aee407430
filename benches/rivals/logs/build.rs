//! Records the compiler version and commit with kseg-bench's build script.

#[path = "../../build.rs"]
mod shared;

fn main() -> std::io::Result<()> {
    println!("cargo:rerun-if-changed=src");
    println!("cargo:rerun-if-changed=../../../store/src");
    println!("cargo:rerun-if-changed=../../../journal/src");
    std::env::set_current_dir("../..").map(|()| shared::main())
}
