//! The NUMA nodes of this server, and where a thread's memory comes from.
//!
//! Linux takes memory from the node on which a thread first writes it, and from others when that one is
//! full. So a process within one node needs only to bind its threads. One that spans nodes interleaves
//! its memory: any thread may read any weight, and all nodes' channels should carry the same traffic.

use std::path::Path;

use nix::errno::Errno;
use nix::libc::{self, c_int, c_ulong};
use nix::sched::sched_getaffinity;
use nix::unistd::Pid;

/// The most nodes that Linux supports, and the most CPUs in an affinity call.
const MAX_NODES_OR_CPUS: usize = 1024;

/// Some CPUs, and the memory that is close to them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NumaNode {
    pub id: u32,
    pub cpus: Vec<u32>,
    pub memory_bytes: u64,
}

/// All nodes of the server, in order. Empty if Linux does not show them.
pub fn nodes() -> Vec<NumaNode> {
    read_nodes(Path::new("/sys/devices/system/node")).unwrap_or_default()
}

/// The nodes among which workers can be placed, with the CPUs that this thread's cpuset and affinity allow.
///
/// Empty if the operator has set a memory policy, or a quota of fewer `cores`. With a quota, neighbours
/// share the CPUs, and only Linux knows which nodes they use.
pub fn usable_nodes(cores: u32) -> Vec<NumaNode> {
    let Ok(allowed) = sched_getaffinity(Pid::from_raw(0)) else {
        return Vec::new();
    };
    let nodes = restrict_to_cpus(nodes(), |cpu| allowed.is_set(cpu as usize) == Ok(true));
    let has_quota = nodes.iter().map(|node| node.cpus.len()).sum::<usize>() > cores as usize;
    let has_policy = current_policy().is_ok_and(|mode| mode != libc::MPOL_DEFAULT);
    if has_quota || has_policy {
        Vec::new()
    } else {
        nodes
    }
}

/// Keeps only some of the CPUs, and the nodes that have one of them.
fn restrict_to_cpus(mut nodes: Vec<NumaNode>, keeps: impl Fn(u32) -> bool) -> Vec<NumaNode> {
    for node in &mut nodes {
        node.cpus.retain(|cpu| keeps(*cpu));
    }
    nodes.retain(|node| !node.cpus.is_empty());
    nodes
}

/// Sets the calling thread's memory policy, so that new memory comes from the nodes of these CPUs. Fails in containers
/// that forbid the system calls.
pub(super) fn bind_memory(nodes: &[NumaNode], cpus: &[u32]) -> Result<(), Errno> {
    // The ranks of a split model inherit interleaving from the first. Other policies are the operator's.
    if nodes.len() < 2 || ![libc::MPOL_DEFAULT, libc::MPOL_INTERLEAVE].contains(&current_policy()?)
    {
        return Ok(());
    }
    match &restrict_to_cpus(nodes.to_vec(), |cpu| cpus.contains(&cpu))[..] {
        [] | [_] => set_policy(libc::MPOL_DEFAULT, &[]),
        several => set_policy(libc::MPOL_INTERLEAVE, several),
    }
}

fn set_policy(mode: c_int, nodes: &[NumaNode]) -> Result<(), Errno> {
    const BITS_PER_MASK_WORD: usize = c_ulong::BITS as usize;

    let mut mask: [c_ulong; MAX_NODES_OR_CPUS / BITS_PER_MASK_WORD] = [0; _];
    for node in nodes.iter().map(|node| node.id as usize) {
        *mask
            .get_mut(node / BITS_PER_MASK_WORD)
            .ok_or(Errno::EINVAL)? |= 1 << (node % BITS_PER_MASK_WORD);
    }
    // SAFETY: Linux reads one bit less than it is told, which is the whole mask.
    let status = unsafe {
        libc::syscall(
            libc::SYS_set_mempolicy,
            mode,
            mask.as_ptr(),
            MAX_NODES_OR_CPUS + 1,
        )
    };
    Errno::result(status).map(drop)
}

/// The calling thread's memory policy.
fn current_policy() -> Result<c_int, Errno> {
    let mut mode: c_int = 0;
    let none: c_ulong = 0;
    // SAFETY: without a mask and an address, Linux writes only the mode.
    let status = unsafe {
        libc::syscall(
            libc::SYS_get_mempolicy,
            &raw mut mode,
            none,
            none,
            none,
            none,
        )
    };
    Errno::result(status).map(|_| mode)
}

fn read_nodes(folder: &Path) -> Option<Vec<NumaNode>> {
    let text = |name: String| std::fs::read_to_string(folder.join(name)).ok();
    let node = |id: u32| {
        let memory = text(format!("node{id}/meminfo"))?;
        let (_, total) = memory.split_once("MemTotal:")?;
        let kilobytes: u64 = total.split_whitespace().next()?.parse().ok()?;
        Some(NumaNode {
            id,
            cpus: parse_id_list(&text(format!("node{id}/cpulist"))?)?,
            memory_bytes: kilobytes.saturating_mul(1024),
        })
    };
    parse_id_list(&text("online".into())?)?
        .into_iter()
        .map(node)
        .collect()
}

/// Parses a list such as `0-7,16`, and leaves out numbers that no system call would take.
fn parse_id_list(text: &str) -> Option<Vec<u32>> {
    let mut numbers = Vec::new();
    for part in text.trim().split_terminator(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u32 = first.parse().ok()?;
        let last: u32 = last.parse().ok()?;
        numbers.extend(first..=last.min(MAX_NODES_OR_CPUS as u32 - 1));
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_read_as_linux_shows_them() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = folder.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("online", "0,2-3\n");
        // The last node is a memory expander.
        for (id, cpus) in [(0, "0-1,4\n"), (2, "2-3,5\n"), (3, "\n")] {
            write(&format!("node{id}/cpulist"), cpus);
            let memory = format!("Node {id} MemTotal:   4096 kB\nNode {id} MemFree:   8 kB\n");
            write(&format!("node{id}/meminfo"), &memory);
        }
        let node = |id, cpus: &[u32]| NumaNode {
            id,
            cpus: cpus.to_vec(),
            memory_bytes: 4 << 20,
        };
        let nodes = read_nodes(folder.path()).unwrap();
        assert_eq!(
            nodes,
            [node(0, &[0, 1, 4]), node(2, &[2, 3, 5]), node(3, &[])]
        );
        assert_eq!(restrict_to_cpus(nodes, |cpu| cpu > 4), [node(2, &[5])]);

        write("node2/cpulist", "2-\n");
        assert_eq!(read_nodes(folder.path()), None);
    }

    #[test]
    fn memory_is_interleaved_only_while_the_cpus_span_nodes() {
        // Linux ignores nodes that do not exist.
        let node = |id| NumaNode {
            id,
            cpus: vec![id],
            memory_bytes: 0,
        };
        let nodes = [node(0), node(1)];
        let after = |cpus: &[u32]| bind_memory(&nodes, cpus).and_then(|()| current_policy());
        let expected = match current_policy() {
            Ok(libc::MPOL_DEFAULT) => [Ok(libc::MPOL_INTERLEAVE), Ok(libc::MPOL_DEFAULT)],
            // In a container, or under `numactl --membind`.
            unchanged => [unchanged; 2],
        };
        assert_eq!([after(&[0, 1]), after(&[1])], expected);
    }
}
