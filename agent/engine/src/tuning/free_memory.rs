//! Finds how much more memory this process can use. In a container or a service with a limit,
//! `/proc/meminfo` still describes the whole server, so the control groups are read too.

use std::path::Path;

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

/// Returns the least that the server, this process's groups and their parents allow. `root` is `/`.
pub fn read(root: &Path) -> Option<AvailableHostMemory> {
    let kib = parse_field(&read_text(root, "proc/meminfo"), "MemAvailable:");
    let mut candidates = Vec::from_iter(kib.map(|kib| AvailableHostMemory {
        bytes: kib << 10,
        cgroup_limit: None,
    }));
    for line in read_text(root, "proc/self/cgroup").lines() {
        let (files, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => (CGROUP_V2_FILES, group),
            [_, names, group] if names.split(',').any(|name| name == "memory") => {
                (CGROUP_V1_FILES, group)
            }
            _ => continue,
        };
        // A container may see its own group at the top, whatever its path is.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            candidates.extend(files.free_memory(&root.join(files.mount).join(group)));
        }
    }
    candidates.into_iter().min_by_key(|free| free.bytes)
}

impl CgroupMemoryFiles {
    fn free_memory(&self, group: &Path) -> Option<AvailableHostMemory> {
        let read_number = |file: &str| read_text(group, file).trim().parse::<u64>().ok();
        let limits = self.limits.iter().copied().filter_map(read_number);
        let limit = limits
            .min()
            .filter(|limit| *limit < CGROUP_UNLIMITED_BYTES)?;

        let stat = read_text(group, "memory.stat");
        let page_cache_bytes = self
            .page_cache_keys
            .iter()
            .filter_map(|name| parse_field(&stat, name));
        let used = page_cache_bytes.fold(read_number(self.usage).unwrap_or(0), u64::saturating_sub);
        Some(AvailableHostMemory {
            bytes: limit.saturating_sub(used),
            cgroup_limit: Some(limit),
        })
    }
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

    /// The server has 1024 bytes free.
    fn free(groups: &str, files: &[(&str, &str)]) -> (u64, Option<u64>) {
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
        let free = read(root.path()).unwrap();
        (free.bytes, free.cgroup_limit)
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
