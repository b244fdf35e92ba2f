//! Chooses the CPUs of a worker, by NUMA node. Pure.
//!
//! Memory on another socket has a fraction of the bandwidth, so each process of a worker gets as few nodes
//! as can hold its threads and its memory. The worker derives its memory's nodes from its CPUs. A running
//! worker is never moved.

use izar_common::draft::Draft;
use izar_common::wire::agent::{CACHE_BYTES, WorkerSpec};
use izar_kernels::cpu::numa::Node;

/// What a worker needs, in all of its processes together.
#[derive(Debug, Clone, Copy)]
pub struct Need {
    pub threads: u32,
    pub processes: u32,
    pub bytes: u64,
}

/// What is left of a node.
struct Room<'a> {
    node: &'a Node,
    threads: u32,
    bytes: u64,
}

impl Need {
    /// The model's files stand for its weights, which take less if they are quantized while loading.
    pub fn of(spec: &WorkerSpec, threads: u32) -> Self {
        let engine = &spec.engine;
        let draft = match &engine.draft {
            Some(Draft::Model { manifest, .. }) => manifest.as_deref(),
            _ => None,
        };
        let files = [&spec.manifest]
            .into_iter()
            .chain(draft)
            .flat_map(|model| &model.files);
        let files: u64 = files.map(|file| file.bytes).sum();
        let cache = match engine.cache_bytes {
            0 => CACHE_BYTES,
            bytes => bytes,
        };
        Self {
            threads,
            processes: match engine.cards().is_empty() {
                true => engine.split.max(1),
                false => 1,
            },
            bytes: files.saturating_add(cache),
        }
    }

    fn threads_each(&self) -> usize {
        (self.threads / self.processes).max(1) as usize
    }
}

/// Returns a CPU for each thread, from the `configured` ones that are not `taken`: for each process from
/// one node if possible, else the first ones. Returns none if too few are free, because two threads bound
/// to one CPU would wait for each other.
pub fn own_cpus(nodes: &[Node], configured: &[u32], taken: &[u32], need: Need) -> Vec<u32> {
    let mut free = configured.to_vec();
    free.retain(|cpu| !taken.contains(cpu));
    let (each, mut cpus) = (need.threads_each(), Vec::new());
    if free.len() < each * need.processes as usize {
        return cpus;
    }
    for _ in 0..need.processes {
        let free_of = |node: &Node| -> Vec<u32> {
            let own = free.iter().filter(|cpu| node.cpus.contains(cpu));
            own.copied().collect()
        };
        // The first of the nodes with the most free CPUs.
        let roomiest = nodes.iter().rev().map(free_of).max_by_key(Vec::len);
        let chosen = roomiest.filter(|own| own.len() >= each);
        cpus.extend_from_slice(&chosen.as_ref().unwrap_or(&free)[..each]);
        free.retain(|cpu| !cpus.contains(cpu));
    }
    cpus
}

/// Returns the CPUs that the threads of each process share, in lists of equal length, one after another.
/// `others` are the running workers with their CPUs. Returns none if there is nothing to choose.
///
/// CPUs are repeated until a list is longer than its process has threads. A list with one CPU for each
/// thread would pin them.
pub fn shared_cpus(nodes: &[Node], others: &[(Need, &[u32])], need: Need) -> Vec<u32> {
    if nodes.len() < 2 {
        return Vec::new();
    }
    let room = |node| Room {
        node,
        threads: 0,
        bytes: node.bytes,
    };
    let mut rooms: Vec<Room<'_>> = nodes.iter().map(room).collect();
    for (other, cpus) in others {
        let is_used = |room: &&mut Room<'_>| room.node.cpus.iter().any(|cpu| cpus.contains(cpu));
        let mut used: Vec<_> = rooms.iter_mut().filter(is_used).collect();
        occupy(&mut used, other.threads, other.bytes);
    }

    let (threads, bytes) = (need.threads_each(), need.bytes / u64::from(need.processes));
    let lists: Vec<Vec<u32>> = (0..need.processes)
        .map(|_| take_nodes(&mut rooms, threads, bytes))
        .collect();
    let length = lists.iter().map(Vec::len).fold(threads + 1, usize::max);
    let repeated = lists
        .iter()
        .flat_map(|cpus| cpus.iter().cycle().take(length));
    repeated.copied().collect()
}

/// Like [`shared_cpus`], for a worker that may use every core: all nodes, or all `configured` CPUs.
pub fn all_cpus(nodes: &[Node], configured: &[u32], need: Need) -> Vec<u32> {
    if configured.is_empty() {
        // Nodes list hyperthreads, so half of them would seem to hold a thread for each core.
        let threads = nodes.iter().map(|node| node.cpus.len() as u32).sum();
        return shared_cpus(nodes, &[], Need { threads, ..need });
    }
    configured.repeat(2 * need.processes as usize)
}

/// Occupies one node that can hold a process, else several, the least busy first. Returns their CPUs.
fn take_nodes(rooms: &mut [Room<'_>], threads: usize, bytes: u64) -> Vec<u32> {
    let mut chosen: Vec<&mut Room<'_>> = rooms.iter_mut().collect();
    chosen.sort_by_key(|room| {
        let cpus = room.node.cpus.len();
        let is_too_small = cpus < threads || room.bytes < bytes;
        (is_too_small, room.threads as usize * 1000 / cpus)
    });

    let (mut cpus, mut free_bytes, mut count) = (Vec::new(), 0_u64, 0);
    while count < chosen.len() && (cpus.len() < threads || free_bytes < bytes) {
        cpus.extend(&chosen[count].node.cpus);
        free_bytes = free_bytes.saturating_add(chosen[count].bytes);
        count += 1;
    }
    occupy(&mut chosen[..count], threads as u32, bytes);
    cpus
}

/// Divides threads and memory evenly among some nodes.
fn occupy(rooms: &mut [&mut Room<'_>], threads: u32, bytes: u64) {
    let count = rooms.len() as u32;
    for room in rooms {
        room.threads += threads.div_ceil(count);
        room.bytes = room.bytes.saturating_sub(bytes / u64::from(count));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes with 100 bytes each and these numbers of CPUs. The CPUs of node 2 are 20, 21 and so on.
    fn server(cpus: &[u32]) -> Vec<Node> {
        let node = |(id, count): (u32, &u32)| Node {
            id,
            cpus: (id * 10..id * 10 + count).collect(),
            bytes: 100,
        };
        (0..).zip(cpus).map(node).collect()
    }

    fn need(threads: u32, processes: u32, bytes: u64) -> Need {
        Need {
            threads,
            processes,
            bytes,
        }
    }

    /// Starts workers one after another. Returns the nodes of their processes, as in `0 1+2, 3`.
    fn place(cpus: &[u32], needs: &[Need]) -> String {
        let (mut placed, mut words) = (Vec::<(Need, Vec<u32>)>::new(), Vec::new());
        for need in needs {
            let others: Vec<_> = placed.iter().map(|(n, cpus)| (*n, &cpus[..])).collect();
            let cpus = shared_cpus(&server(cpus), &others, *need);
            let each = cpus.len() / need.processes as usize;
            assert!(each > need.threads_each(), "no thread is pinned");
            let nodes = cpus.chunks(each).map(|cpus| {
                let mut nodes: Vec<_> = cpus.iter().map(|cpu| (cpu / 10).to_string()).collect();
                nodes.sort();
                nodes.dedup();
                nodes.join("+")
            });
            words.push(nodes.collect::<Vec<_>>().join(" "));
            placed.push((*need, cpus));
        }
        words.join(", ")
    }

    #[test]
    fn one_node_leaves_nothing_to_choose() {
        assert!(shared_cpus(&server(&[8]), &[], need(2, 1, 1)).is_empty());
        assert!(shared_cpus(&[], &[], need(2, 1, 1)).is_empty());
    }

    #[test]
    fn a_worker_gets_the_least_busy_node_that_holds_it() {
        let needs = [need(8, 1, 1), need(2, 1, 1), need(2, 1, 1), need(8, 1, 1)];
        assert_eq!(place(&[8, 8], &needs), "0, 1, 1, 1");
        let needs = [need(1, 1, 90), need(8, 1, 10), need(1, 1, 50)];
        assert_eq!(place(&[8, 8], &needs), "0, 1, 1");
        // A cpuset has left little of the first node.
        assert_eq!(place(&[2, 8], &[need(4, 1, 1), need(2, 1, 1)]), "1, 0");
    }

    #[test]
    fn a_larger_worker_spans_as_few_nodes_as_it_can() {
        let needs = [
            need(8, 1, 1),
            need(2, 1, 150),
            need(99, 1, 1),
            need(1, 1, 999),
        ];
        assert_eq!(place(&[4; 4], &needs), "0+1, 2+3, 0+1+2+3, 0+1+2+3");
    }

    #[test]
    fn the_processes_of_a_split_model_get_their_own_nodes() {
        assert_eq!(place(&[8, 6], &[need(12, 2, 180)]), "0 1");
        assert_eq!(place(&[8, 8], &[need(16, 4, 100)]), "0 1 0 1");
        assert_eq!(place(&[4; 4], &[need(16, 2, 100)]), "0+1 2+3");
    }

    #[test]
    fn a_worker_that_shares_the_cores_gets_all_nodes_despite_hyperthreads() {
        let nodes = server(&[2, 2]);
        assert_eq!(all_cpus(&nodes, &[], need(2, 1, 1)), [0, 1, 10, 11, 0]);
        assert_eq!(all_cpus(&nodes, &[], need(2, 2, 1)), [0, 1, 0, 10, 11, 10]);
        assert_eq!(all_cpus(&nodes, &[1, 10], need(2, 1, 1)), [1, 10, 1, 10]);
    }

    #[test]
    fn a_worker_gets_configured_cpus_of_its_own_or_none() {
        let own = |taken: &[u32], threads| own_cpus(&[], &[0, 1, 4, 5], taken, need(threads, 1, 1));
        assert_eq!(own(&[], 2), [0, 1]);
        assert_eq!(own(&[0, 1], 2), [4, 5]);
        assert!(own(&[0, 4], 3).is_empty());
    }

    #[test]
    fn configured_cpus_come_from_one_node_if_it_has_enough() {
        let (nodes, configured) = (server(&[4, 4]), [0, 10, 1, 11, 2, 12]);
        let own = |taken: &[u32], need| own_cpus(&nodes, &configured, taken, need);
        assert_eq!(own(&[], need(2, 1, 1)), [0, 1]);
        assert_eq!(own(&[0, 1], need(2, 1, 1)), [10, 11]);
        assert_eq!(own(&[], need(4, 2, 1)), [0, 1, 10, 11]);
        assert_eq!(own(&[], need(4, 1, 1)), [0, 10, 1, 11]);
    }
}
