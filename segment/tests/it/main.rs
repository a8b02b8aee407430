//! Integration tests of `Segment`.

mod aborted;
mod append;
mod damage;
mod file;
mod indexes;
mod lookup;
mod recover;
mod roll;
mod sample;
mod scan;
mod support;
mod truncate;
