//! Builds each symptom of `docs/troubleshooting.md` and runs the page's commands.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use crate::doctor::{FUTURE, Orders, batch, now};
use crate::fixture::assert_has;
use crate::run::{all, segments};
use crate::sample::some;

fn symptom(heading: &str) -> Orders {
    let script = match heading {
        "A partition is empty after a restart" => "cp disk-a/orders-0/partition.metadata disk-b/users-0",
        "The metadata log is lost" => "mkdir backup; mv disk-a/__cluster_metadata-0 backup",
        "Two directories have the same partition" => "cp -a disk-a/orders-0 disk-b",
        "A directory's identity is lost or copied" => "cp disk-a/meta.properties disk-b",
        "The broker rejects its configuration" => "echo broker.id=0 >> server.properties",
        _ => return partition_symptom(heading),
    };
    // `Orders::shell` takes the owner from `data`.
    Orders { f: crate::node::changed(&format!("mkdir data; {script}")), disk_threshold: 100 }
}

fn partition_symptom(heading: &str) -> Orders {
    let mut orders = match heading {
        "Retention does not delete" => Orders::with_times(&[FUTURE, now(), now()]),
        "New records disappear" => Orders::with_times(&[now() / 1000; 3]),
        "The broker starts slowly" | "Too many open files, or \"Map failed\"" => {
            Orders::with_times(&[now(); 500])
        }
        _ => Orders::new(),
    };
    match heading {
        "A log is corrupt" => orders.corrupt(10),
        "An index or checkpoint is corrupt" => {
            fs::write(orders.file(0, "index"), "bad").expect("write");
            orders.f.write("data/recovery-point-offset-checkpoint", "bad\n");
        }
        "A replay is needed" => {
            fs::remove_dir_all(orders.f.path("data")).expect("remove");
            fs::rename(crate::journal::power_lost().path("d"), orders.f.path("data")).expect("rename");
        }
        "A stray folder stops the broker" => {
            orders.mark_as_broker();
            fs::create_dir(orders.f.path("data/orders-0.bak")).expect("mkdir");
        }
        "Permission denied" => {
            let file = orders.file(20, "log");
            if file.metadata().expect("stat").uid() == 0 {
                for path in all(&orders.f.path("data")).into_keys().filter(|path| *path != file) {
                    chown(path, Some(65534), Some(65534)).expect("chown");
                }
            } else {
                crate::skip::skip("root", "only root can give a file to another user");
            }
            fs::set_permissions(file, fs::Permissions::from_mode(0o444)).expect("chmod");
        }
        "The disk is filling" => orders.disk_threshold = 0,
        "Retention does not delete" | "New records disappear" => {}
        "Compaction does not shrink a log" => {
            orders.f.ok("topics alter data orders --config cleanup.policy=compact");
            orders.age();
        }
        "A transaction hangs" => {
            orders.mark_as_broker();
            orders.begin_transaction(now() - 3_600_000);
        }
        "Batches are tiny" => orders.append((30..2030).flat_map(|offset| batch(offset, 1, 1, None))),
        "The broker starts slowly" => {
            orders.mark_as_broker();
            orders.f.remove("data/recovery-point-offset-checkpoint");
        }
        "Too many open files, or \"Map failed\"" => orders.mark_as_broker(),
        _ => panic!("no symptom is built for {heading:?}"),
    }
    orders
}

#[test]
fn every_recipe_works() {
    let page =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/troubleshooting.md")).expect("page");
    let recipes: Vec<_> = page.split("\n## ").skip(1).collect();
    assert_eq!(recipes.len(), 18);
    for recipe in some(3, recipes) {
        let heading = recipe.lines().next().expect("heading");
        let orders = symptom(heading);
        let block =
            recipe.split("```").nth(1).and_then(|block| block.strip_prefix("console\n$ ")).expect("commands");
        for step in block.split("\n$ ") {
            let mut lines = step.lines();
            let command = lines.next().expect("command");
            let output = orders.shell(command, command.ends_with("# exits 1").into());
            lines.flat_map(|line| line.split("...")).for_each(|part| assert_has(&output, part));
        }
        match heading {
            "A log is corrupt" | "Retention does not delete" => assert_eq!(orders.records(), 20),
            "An index or checkpoint is corrupt" => assert_eq!(orders.records(), 30),
            "Compaction does not shrink a log" => assert_eq!(orders.records(), 1),
            "The disk is filling" => assert_eq!(segments(&orders.f.path("data/orders-0")).len(), 1),
            _ => {}
        }
    }
}
