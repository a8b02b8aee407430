//! Integration tests of the program.

mod activity;
mod advice;
mod broker;
mod clean_up;
mod continuous;
mod custom;
mod flags;
mod mapped;
mod own_workload;
mod program;
mod questions;
mod reads;
mod sample;
mod scratch;
mod screen;
mod skip;
mod true_figures;
