//! Behaviour of the built program.

mod append;
mod bad_input;
mod broker_dir;
mod browse;
mod cat;
mod changes;
mod clean;
mod closed_pipes;
mod compat;
mod damage;
mod data_dir;
mod diff;
mod doctor;
mod dump;
mod fixture;
mod follow;
mod groups;
mod repair;
mod round_trip;
mod run;
mod skip;
mod tiered;
mod topics;
mod trim;
mod troubleshooting;
mod verify;
