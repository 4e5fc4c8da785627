//! The memory limit of this process: that of its control groups, or else the machine's memory.

use std::path::Path;

use super::memory::size_in;

/// The lowest limit in bytes, or `None` on a system without `/proc`.
pub(crate) fn memory_limit() -> Option<u64> {
    // The name of any mount can be invalid UTF-8.
    let read = |path: &Path| {
        String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
    };
    let machine_bytes = size_in(&read("/proc/meminfo".as_ref()), "MemTotal:");
    let group_bytes = group_limit(read);
    if group_bytes.is_none() && cfg!(target_os = "linux") {
        tracing::info!(
            machine_mib = machine_bytes.map(|size| size >> 20),
            "cannot read the memory limit of this process's cgroup; if it runs in a container with \
             a limit, set memory-limit"
        );
    }
    group_bytes.into_iter().chain(machine_bytes).min()
}

/// The limit of the process's groups: `u64::MAX` if there is none, and `None` if it is unknown.
/// `read` returns an empty text for a missing file.
fn group_limit(read: impl Fn(&Path) -> String) -> Option<u64> {
    let groups = read("/proc/self/cgroup".as_ref());
    let mounts = read("/proc/self/mountinfo".as_ref());
    mounts.lines().filter_map(|mount| limit_in_mount(mount, &groups, &read)).min()
}

/// Parses a file that holds one limit, or `memory.stat`.
fn parse_limit(text: &str) -> Option<u64> {
    let inherited = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    match inherited.unwrap_or(text).trim() {
        "max" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

/// The lowest limit of the process's group and its visible ancestors. For the formats of `mount`
/// and `groups`, see proc_pid_mountinfo(5) and cgroups(7).
fn limit_in_mount(mount: &str, groups: &str, read: impl Fn(&Path) -> String) -> Option<u64> {
    // A mount is `ID PARENT DEVICE ROOT MOUNT_POINT OPTIONS - TYPE SOURCE OPTIONS`.
    let (location, file_system) = mount.split_once(" - ")?;
    let (controller, files) = match file_system.split(' ').next()? {
        // The kernel stalls a process above `memory.high`.
        "cgroup2" => ("", &["memory.max", "memory.high"][..]),
        // `memory.stat` includes the ancestors that a container cannot see.
        "cgroup" => ("memory", &["memory.limit_in_bytes", "memory.stat"][..]),
        _ => return None,
    };
    // A group is `ID:CONTROLLERS:PATH`. With cgroup v2, the list of controllers is empty.
    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').any(|it| it == controller).then_some(Path::new(path))
    })?;
    let unescape = |path: &str| path.replace("\\040", " ").replace("\\134", "\\");
    let mut paths = location.split(' ').skip(3).map(unescape);
    let root = paths.next()?;
    let mount_point = paths.next()?;
    // The mount shows only the groups below `root`.
    let folders = group.strip_prefix(root).ok()?.ancestors();
    let folders = folders.map(|folder| Path::new(&mount_point).join(folder));
    let paths = folders.flat_map(|folder| files.iter().map(move |file| folder.join(file)));
    paths.filter_map(|path| parse_limit(&read(&path))).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 23 0:26 / /c rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";
    const V1: &str = "40 36 0:36 /docker/a\\134x2db /m rw - cgroup cgroup rw,memory";

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let common = [("/proc/self/cgroup", groups), ("/proc/self/mountinfo", mounts)];
        group_limit(|path| {
            let found = common.iter().chain(files).find(|it| Path::new(it.0) == path);
            found.map_or("", |it| it.1).to_owned()
        })
    }

    #[test]
    fn lowest_limit_of_a_group_and_its_ancestors_applies() {
        assert_eq!(limit("0::/", V2, &[("/c/memory.max", "100\n")]), Some(100));
        let files = [
            ("/c/a/b/memory.max", "max\n"),
            ("/c/a/memory.max", "70"),
            ("/c/a/c/memory.high", "9"),
        ];
        assert_eq!(limit("0::/a/b", V2, &files), Some(70));
        assert_eq!(limit("0::/a/c", V2, &files), Some(9));
    }

    #[test]
    fn version_1_container_sees_its_group_at_the_mount_point() {
        let groups = "5:cpu:/\n4:memory:/docker/a\\x2db\n0::/";
        let mounts = format!("{V2}\n{V1}");
        assert_eq!(limit(groups, &mounts, &[("/m/memory.limit_in_bytes", "100\n")]), Some(100));
        let hidden_parent = [
            ("/m/memory.limit_in_bytes", "9223372036854771712\n"),
            ("/m/memory.stat", "rss 5\nhierarchical_memory_limit 256\ntotal_rss 5\n"),
        ];
        assert_eq!(limit(groups, &mounts, &hidden_parent), Some(256));
    }

    #[test]
    fn unreadable_limit_differs_from_no_limit() {
        assert_eq!(limit("0::/", V2, &[("/c/memory.max", "max\n")]), Some(u64::MAX));
        assert_eq!(limit("4:memory:/other", V1, &[("/m/memory.limit_in_bytes", "1")]), None);
        assert_eq!(limit("nonsense", " - cgroup2", &[]), None);
    }
}
