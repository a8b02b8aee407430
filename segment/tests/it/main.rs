//! Integration tests of `Segment`.

mod aborted;
mod append;
mod damage;
mod file;
mod lookup;
mod recover;
mod support;
mod truncate;
