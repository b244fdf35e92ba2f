//! Finds how much memory this process may use, in all and from now on. In a container or a service with a limit,
//! `/proc/meminfo` still describes the whole server, so the control groups are read too.
//!
//! A KV cache takes memory only as it fills, so Linux counts the rest of it as free. That is subtracted for all workers
//! of the agent.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Version 1 shows a cgroup without a limit as one with a number above this.
const CGROUP_UNLIMITED_BYTES: u64 = 1 << 60;

const CGROUP_V1_FILES: CgroupMemoryFiles = CgroupMemoryFiles {
    mount: "sys/fs/cgroup/memory",
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    page_cache_keys: ["total_inactive_file", "total_active_file"],
};

const CGROUP_V2_FILES: CgroupMemoryFiles = CgroupMemoryFiles {
    mount: "sys/fs/cgroup",
    // Above the second one, the kernel all but stops the group.
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    page_cache_keys: ["inactive_file", "active_file"],
};

/// The memory that can be used without swapping.
pub struct AvailableHostMemory {
    pub bytes: u64,
    /// The limit of the cgroup that allows the least. `None` if the server's own memory is the limit.
    pub cgroup_limit: Option<u64>,
}

/// The files of one version of control groups.
struct CgroupMemoryFiles {
    mount: &'static str,
    limits: &'static [&'static str],
    usage: &'static str,
    /// The lines of `memory.stat` for cached files, which the kernel gives up when it must.
    page_cache_keys: [&'static str; 2],
}

/// Returns the server's memory, or the lowest limit of this process's groups and their parents. `root` is `/`.
pub fn total_bytes(root: &Path) -> Option<u64> {
    let kib = parse_field(&read_text(root, "proc/meminfo"), "MemTotal:")?;
    let groups = own_groups(root);
    let limits = groups
        .iter()
        .filter_map(|(files, group)| files.limit(group));
    Some(limits.fold(kib << 10, u64::min))
}

/// Returns the least that the server, this process's groups and their parents still allow. `root` is `/`.
pub fn read(root: &Path) -> Option<AvailableHostMemory> {
    let kib = parse_field(&read_text(root, "proc/meminfo"), "MemAvailable:");
    let mut candidates = Vec::from_iter(kib.map(|kib| AvailableHostMemory {
        bytes: kib << 10,
        cgroup_limit: None,
    }));
    for (files, group) in own_groups(root) {
        candidates.extend(files.free_memory(&group));
    }
    let mut free = candidates.into_iter().min_by_key(|free| free.bytes)?;
    let proc = root.join("proc");
    for pid in worker_processes(&proc) {
        let smaps = read_text(&proc, &format!("{pid}/smaps"));
        free.bytes = free.bytes.saturating_sub(unfilled_cache_bytes(&smaps));
    }
    Some(free)
}

/// The folders of this process's control groups and of their parents, each with the files of its version.
fn own_groups(root: &Path) -> Vec<(&'static CgroupMemoryFiles, PathBuf)> {
    let mut groups = Vec::new();
    for line in read_text(root, "proc/self/cgroup").lines() {
        let (files, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => (&CGROUP_V2_FILES, group),
            [_, names, group] if names.split(',').any(|name| name == "memory") => {
                (&CGROUP_V1_FILES, group)
            }
            _ => continue,
        };
        // A container may see its own group at the top, whatever its path is.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            groups.push((files, root.join(files.mount).join(group)));
        }
    }
    groups
}

/// The children of this process's parent, which is the agent, and their children, which are the ranks of splits.
fn worker_processes(proc: &Path) -> Vec<u64> {
    let parent_of = |pid: &str| parse_field(&read_text(proc, &format!("{pid}/status")), "PPid:");
    let Some(agent) = parent_of("self") else {
        return Vec::new();
    };
    let entries = std::fs::read_dir(proc).into_iter().flatten().flatten();
    let parents: BTreeMap<u64, u64> = entries
        .filter_map(|entry| {
            let pid = entry.file_name().into_string().ok()?;
            Some((pid.parse().ok()?, parent_of(&pid)?))
        })
        .collect();
    let is_worker = |pid: &u64| parents.get(pid) == Some(&agent);
    parents
        .iter()
        .filter(|&(pid, parent)| is_worker(pid) || is_worker(parent))
        .map(|(pid, _)| *pid)
        .collect()
}

/// What is not resident of the mappings that ask for huge pages (`hg`). Those are the caches, and the weights, which
/// are resident from the start.
fn unfilled_cache_bytes(smaps: &str) -> u64 {
    let mut total_kib = 0;
    let mut mapping_kib = 0_u64;
    for line in smaps.lines() {
        if let Some(size) = parse_field(line, "Size:") {
            mapping_kib = size;
        } else if let Some(resident) = parse_field(line, "Rss:") {
            mapping_kib = mapping_kib.saturating_sub(resident);
        } else if line.starts_with("VmFlags:") && line.contains(" wr") && line.contains(" hg") {
            total_kib += mapping_kib;
        }
    }
    total_kib << 10
}

impl CgroupMemoryFiles {
    fn limit(&self, group: &Path) -> Option<u64> {
        let limits = self
            .limits
            .iter()
            .filter_map(|file| read_number(group, file));
        limits.min().filter(|limit| *limit < CGROUP_UNLIMITED_BYTES)
    }

    fn free_memory(&self, group: &Path) -> Option<AvailableHostMemory> {
        let limit = self.limit(group)?;

        let stat = read_text(group, "memory.stat");
        let page_cache_bytes = self
            .page_cache_keys
            .iter()
            .filter_map(|name| parse_field(&stat, name));
        let usage = read_number(group, self.usage).unwrap_or(0);
        let used = page_cache_bytes.fold(usage, u64::saturating_sub);
        Some(AvailableHostMemory {
            bytes: limit.saturating_sub(used),
            cgroup_limit: Some(limit),
        })
    }
}

fn read_number(folder: &Path, file: &str) -> Option<u64> {
    read_text(folder, file).trim().parse().ok()
}

fn read_text(folder: &Path, file: &str) -> String {
    std::fs::read_to_string(folder.join(file)).unwrap_or_default()
}

/// The number after the word that begins a line.
fn parse_field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == name)?;
        words.next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server with 9216 bytes, of which 1024 are free.
    fn server(groups: &str, files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, content: &str| {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        };
        write("proc/meminfo", "MemTotal:  9 kB\nMemAvailable:  1 kB\n");
        write("proc/self/cgroup", groups);
        for (file, content) in files {
            write(&format!("sys/fs/cgroup/{file}"), content);
        }
        root
    }

    fn free(groups: &str, files: &[(&str, &str)]) -> (u64, Option<u64>) {
        let free = read(server(groups, files).path()).unwrap();
        (free.bytes, free.cgroup_limit)
    }

    #[test]
    fn the_total_is_the_lowest_limit_under_both_versions() {
        let v1 = "4:cpu,memory:/pod/agent\n0::/\n";
        let v2 = "0::/pod/agent\n";
        for (groups, file, limit, expected) in [
            (v1, "memory/memory.limit_in_bytes", "500\n", 500),
            (v1, "memory/pod/agent/memory.limit_in_bytes", "500\n", 500),
            (
                v1,
                "memory/memory.limit_in_bytes",
                "9223372036854771712\n",
                9216,
            ),
            (v2, "memory.max", "500\n", 500),
            (v2, "pod/memory.max", "500\n", 500),
            (v2, "pod/agent/memory.max", "max\n", 9216),
            (v2, "pod/agent/memory.max", "10000\n", 9216),
            (v2, "other/memory.max", "500\n", 9216),
        ] {
            let root = server(groups, &[(file, limit)]);
            assert_eq!(total_bytes(root.path()), Some(expected), "{file}: {limit}");
        }
        assert_eq!(total_bytes(Path::new("/nowhere")), None);
    }

    #[test]
    fn the_tightest_parent_counts_and_cached_files_are_free() {
        let files = [
            ("pod/agent/memory.max", "800\n"),
            ("pod/agent/memory.current", "100\n"),
            ("pod/memory.max", "max\n"),
            ("pod/memory.high", "900\n"),
            ("pod/memory.current", "850\n"),
            (
                "pod/memory.stat",
                "file 99\ninactive_file 20\nactive_file 3\n",
            ),
        ];
        assert_eq!(free("0::/pod/agent\n", &files), (73, Some(900)));
        assert_eq!(free("0::/other\n", &files), (1024, None));
    }

    #[test]
    fn what_the_caches_of_the_agent_s_workers_may_still_take_is_not_free() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, content: &str| {
            let path = root.path().join("proc").join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        };
        write("meminfo", "MemAvailable:  100 kB\n");
        // A cache, weights and a stack.
        let mappings = [
            "Size:  40 kB\nKernelPageSize:  4 kB\nRss:  10 kB\nVmFlags: rd wr mr hg \n",
            "Size:  80 kB\nRss:  80 kB\nVmFlags: rd wr mr hg \n",
            "Size:  2048 kB\nRss:  4 kB\nVmFlags: rd wr mr \n",
        ];
        // This worker under both of its names, another one, a rank of that one, and a stranger.
        for (pid, parent) in [("self", 7), ("8", 7), ("9", 7), ("10", 9), ("11", 1)] {
            write(&format!("{pid}/status"), &format!("PPid:\t{parent}\n"));
            write(&format!("{pid}/smaps"), &mappings.concat());
        }
        assert_eq!(read(root.path()).unwrap().bytes, 10 << 10);
    }

    #[test]
    fn a_container_of_version_1_has_its_group_at_the_top() {
        for (limit, expected) in [
            ("500", (200, Some(500))),
            ("100", (0, Some(100))),
            ("9223372036854771712", (1024, None)),
        ] {
            let files = [
                ("memory/memory.limit_in_bytes", limit),
                ("memory/memory.usage_in_bytes", "300"),
            ];
            assert_eq!(free("4:memory:/docker/1\n0::/\n", &files), expected);
        }
    }
}
