//! Integration tests of the harness and the program.

mod harness;
mod program;
mod skip;
mod workloads;
