//! Integration tests of verification and repair, and of the logs whose tests need them.

#[allow(dead_code, reason = "shared by the tests of kseg-log and kseg-repair")]
mod backends;
mod evidence;
mod handover;
mod log_settings;
mod read_only;
mod real_files;
mod repair;
mod replicas;
mod replicated;
mod sample;
mod skip;
#[allow(dead_code, reason = "shared by the tests of kseg-log and kseg-repair")]
mod support;
mod sweep;
mod tiered;
mod unfinished;
mod unreplicated;
