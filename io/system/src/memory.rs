//! The memory of this process, which all default budgets follow.

use std::path::Path;
use std::sync::LazyLock;

/// With this much memory, every budget has its full default size. With less, all shrink in
/// proportion.
pub(crate) const AMPLE_BYTES: u64 = 4 << 30;

static AVAILABLE: LazyLock<Option<u64>> = LazyLock::new(|| measure(Path::new("/")));

/// The memory available to this process, in bytes: the least of the physical memory and the limits
/// of its cgroup and that cgroup's ancestors. `None` if unknown.
#[must_use]
pub fn available() -> Option<u64> {
    *AVAILABLE
}

/// The size that a budget of `bytes` should have in this process.
#[must_use]
pub fn fit<T: Copy + TryInto<u64> + TryFrom<u128>>(bytes: T) -> T {
    let memory = available().map_or(AMPLE_BYTES, |memory| memory.min(AMPLE_BYTES));
    let scaled = |bytes: u64| u128::from(bytes) * u128::from(memory) / u128::from(AMPLE_BYTES);
    bytes.try_into().ok().and_then(|bytes| scaled(bytes).try_into().ok()).unwrap_or(bytes)
}

/// Reads the limits below `root`. The formats are those of proc_meminfo(5) and cgroups(7).
fn measure(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let machine = read(&root.join("proc/meminfo")).and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        line.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib * 1024)
    });
    let limit_of = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => return None,
        };
        // A container may see its own group as the root of the mount, under the host's name for it.
        let limit = |dir: &Path| read(&root.join(mount).join(dir).join(file))?.trim().parse().ok();
        Path::new(group).ancestors().filter_map(limit).min()
    };
    let groups = read(&root.join("proc/self/cgroup")).unwrap_or_default();
    groups.lines().filter_map(limit_of).chain(machine).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measure_with(groups: &str, limits: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let system = [("proc/meminfo", "MemTotal:  1000 kB\n"), ("proc/self/cgroup", groups)];
        for (path, content) in system.iter().chain(limits) {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        measure(root.path())
    }

    #[test]
    fn lowest_limit_of_a_v2_group_and_its_ancestors_counts() {
        let own = ("sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(measure_with("0::/a/b\n", &[own]), Some(1_024_000));
        let parent = ("sys/fs/cgroup/a/memory.max", "5000\n");
        assert_eq!(measure_with("0::/a/b\n", &[own, parent]), Some(5000));
    }

    #[test]
    fn v1_limit_is_found_on_the_host_and_in_a_container() {
        let groups = "5:cpu,cpuacct:/other\n4:memory:/docker/1f\n0::/\n";
        let unlimited = ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        let own = ("sys/fs/cgroup/memory/docker/1f/memory.limit_in_bytes", "7000\n");
        assert_eq!(measure_with(groups, &[unlimited]), Some(1_024_000));
        assert_eq!(measure_with(groups, &[unlimited, own]), Some(7000));
        assert_eq!(measure_with(groups, &[(unlimited.0, "6000\n")]), Some(6000));
    }
}
