//! Integration tests of `Segment`.

mod aborted;
mod append;
mod damage;
mod file;
mod indexes;
mod lookup;
mod recover;
mod roll;
mod scan;
mod support;
mod truncate;
