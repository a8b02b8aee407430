//! The text that a program prints when its `main` returns an error.

use std::error::Error;
use std::path::Path;

use kseg_io_backends::internal::units::parse_size;
use kseg_io_backends::{OpenHow, open};

#[test]
fn main_prints_the_message_and_its_cause() {
    let missing = open("std").unwrap().open(Path::new("/missing/0.log"), OpenHow::Read).unwrap_err();
    let errors: [(Box<dyn Error>, &str); 3] = [
        (missing.into(), "open of /missing/0.log: No such file or directory"),
        (open("floppy").unwrap_err().into(), "unknown backend \"floppy\"; valid backends: "),
        (parse_size::<u64>("much").unwrap_err().into(), "write a size such as 4096"),
    ];

    for (error, message) in errors {
        assert_eq!(format!("{error:?}"), error.to_string());
        assert!(error.to_string().contains(message), "{error}");
    }
}
