//! Behaviour of the built program.

mod append;
mod bad_input;
mod broker_dir;
mod changes;
mod clean;
mod closed_pipes;
mod compat;
mod data_dir;
mod dump;
mod fixture;
mod follow;
mod round_trip;
mod run;
mod topics;
