//! Integration tests of `Segment`.

mod aborted;
mod append;
mod copy_over;
mod damage;
mod file;
mod index_files;
mod indexes;
mod lookup;
mod machine;
mod own_process;
mod recover;
mod roll;
mod rolling;
mod sample;
mod scan;
mod scratch;
mod simulation;
mod support;
mod truncate;
mod write_rules;
