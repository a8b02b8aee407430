//! The memory limits of the process's control groups, such as those of a container.

use std::fs;
use std::path::Path;

use procfs_core::ProcessCGroups;

use super::Memory;

/// The file names of one version of the memory controller.
struct Controller {
    /// Its name in `/proc/self/cgroup`, and its folder.
    name: &'static str,
    limits: &'static [&'static str],
    usage: &'static str,
    /// The keys of the page cache in `memory.stat`.
    reclaimable: [&'static str; 2],
}

const CONTROLLERS: [Controller; 2] = [
    Controller {
        name: "",
        limits: &["memory.max", "memory.high"],
        usage: "memory.current",
        reclaimable: ["active_file ", "inactive_file "],
    },
    Controller {
        name: "memory",
        limits: &["memory.limit_in_bytes"],
        usage: "memory.usage_in_bytes",
        reclaimable: ["total_active_file ", "total_inactive_file "],
    },
];

/// Applies the limits of `groups`, whose hierarchies are mounted in `root`.
pub(super) fn restrict(memory: &mut Memory, groups: &ProcessCGroups, root: &Path) {
    for group in groups {
        let name = group.controllers.join(",");
        let Some(controller) = CONTROLLERS.iter().find(|controller| controller.name == name) else {
            continue;
        };

        // Parents limit a group too. In a container, only the top folder may exist.
        for group in Path::new(group.pathname.trim_start_matches('/')).ancestors() {
            controller.restrict(memory, &root.join(&name).join(group));
        }
    }
}

impl Controller {
    fn restrict(&self, memory: &mut Memory, group: &Path) {
        let read = |name: &str| fs::read_to_string(group.join(name)).unwrap_or_default();
        let number = |text: &str| text.trim().parse::<u64>().ok();
        let limit = self.limits.iter().filter_map(|name| number(&read(name))).min();
        let Some(limit) = limit.filter(|&limit| limit < memory.total) else { return };

        let stat = read("memory.stat");
        let value = |key| stat.lines().find_map(|line| number(line.strip_prefix(key)?));
        let reclaimable = self.reclaimable.into_iter().filter_map(value).sum();
        let used = number(&read(self.usage)).unwrap_or(0).saturating_sub(reclaimable);

        memory.limit = Some(limit.min(memory.limit.unwrap_or(u64::MAX)));
        memory.available = memory.available.min(limit.saturating_sub(used));
    }
}

#[cfg(test)]
mod tests {
    use procfs_core::FromRead;

    use super::*;

    #[test]
    fn the_tightest_group_limits_the_available_memory() {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("a/b/memory.max", "max\n"),
            ("a/b/memory.high", "700\n"),
            ("a/memory.max", "500\n"),
            ("a/memory.current", "400\n"),
            ("a/memory.stat", "anon 100\ninactive_file 200\nactive_file 50\n"),
            ("memory/memory.limit_in_bytes", "300\n"),
            ("memory/memory.usage_in_bytes", "100\n"),
            ("large/memory.max", "9223372036854771712\n"),
        ] {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        for (groups, limit, available) in [
            ("0::/a/b", Some(500), 350),
            ("4:memory:/docker/x\n1:cpu:/a\n0::/", Some(300), 200),
            ("0::/large", None, 900),
        ] {
            let mut memory = Memory { total: 1000, available: 900, limit: None };
            restrict(&mut memory, &ProcessCGroups::from_read(groups.as_bytes()).unwrap(), root.path());
            assert_eq!(memory, Memory { total: 1000, available, limit }, "{groups}");
        }
    }
}
