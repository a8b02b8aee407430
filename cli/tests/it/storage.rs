//! Runs the commands of `docs/storage.md` and compares their whole output with the page.

use std::fs;

use crate::doctor::Orders;
use crate::fixture::Fixture;

#[test]
fn the_page_shows_real_output() {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/storage.md")).expect("page");
    let orders = Orders { f: Fixture::new(), disk_threshold: 100 };
    fs::create_dir(orders.f.path("data")).expect("mkdir");

    let blocks: Vec<_> = page.split("```").filter_map(|block| block.strip_prefix("console\n$ ")).collect();
    assert_eq!(blocks.len(), 7);
    for step in blocks.iter().flat_map(|block| block.split("\n$ ")) {
        let (command, expected) = step.split_once('\n').unwrap_or((step, ""));
        assert_eq!(orders.shell(command, 0).trim_end(), expected.trim_end(), "{command}");
    }
}
