//! Chooses the CPUs of a worker, by NUMA node. Pure.
//!
//! Memory on another socket has a fraction of the bandwidth, so each process of a worker gets as few nodes
//! as can hold its threads and its memory. The worker derives its memory's nodes from its CPUs. A running
//! worker is never moved.

use izar_common::draft::DraftMethod;
use izar_common::wire::agent::{DEFAULT_KV_CACHE_BYTES, WorkerSpec};
use izar_kernels::cpu::numa::NumaNode;

/// What a worker needs, in all of its processes together.
#[derive(Debug, Clone, Copy)]
pub struct WorkerResourceNeeds {
    pub threads: u32,
    pub processes: u32,
    pub memory_bytes: u64,
}

/// The load on a NUMA node, and its free memory.
struct NumaNodeLoad<'a> {
    node: &'a NumaNode,
    used_threads: u32,
    free_bytes: u64,
}

impl WorkerResourceNeeds {
    /// Uses the size of the model's files as that of its weights, which take less if they are quantized while loading.
    pub fn for_worker(spec: &WorkerSpec, threads: u32) -> Self {
        let engine = &spec.engine;
        let draft = match &engine.draft {
            Some(DraftMethod::Model { manifest, .. }) => manifest.as_deref(),
            _ => None,
        };
        let files = [&spec.manifest]
            .into_iter()
            .chain(draft)
            .flat_map(|model| &model.files);
        let files: u64 = files.map(|file| file.bytes).sum();
        let kv_cache_bytes = match engine.cache_bytes {
            0 => DEFAULT_KV_CACHE_BYTES,
            bytes => bytes,
        };
        Self {
            threads,
            processes: if engine.gpus().is_empty() {
                engine.split.max(1)
            } else {
                1
            },
            memory_bytes: files.saturating_add(kv_cache_bytes),
        }
    }

    fn threads_per_process(&self) -> usize {
        (self.threads / self.processes).max(1) as usize
    }
}

/// Returns a CPU for each thread, from the `configured` ones that are not `taken`: for each process from
/// one node if possible, else the first ones. Returns none if too few are free, because two threads bound
/// to one CPU would wait for each other.
pub fn exclusive_cpus(
    nodes: &[NumaNode],
    configured: &[u32],
    taken: &[u32],
    requirement: WorkerResourceNeeds,
) -> Vec<u32> {
    let mut free = configured.to_vec();
    free.retain(|cpu| !taken.contains(cpu));
    let threads_per_process = requirement.threads_per_process();
    let mut cpus = Vec::new();
    if free.len() < threads_per_process * requirement.processes as usize {
        return cpus;
    }
    for _ in 0..requirement.processes {
        let free_cpus_of = |node: &NumaNode| -> Vec<u32> {
            let node_cpus = free.iter().filter(|cpu| node.cpus.contains(cpu));
            node_cpus.copied().collect()
        };
        // The first of the nodes with the most free CPUs.
        let most_free = nodes.iter().rev().map(free_cpus_of).max_by_key(Vec::len);
        let chosen = most_free.filter(|node_cpus| node_cpus.len() >= threads_per_process);
        cpus.extend_from_slice(&chosen.as_ref().unwrap_or(&free)[..threads_per_process]);
        free.retain(|cpu| !cpus.contains(cpu));
    }
    cpus
}

/// Returns the CPUs that the threads of each process share, in lists of equal length, one after another.
/// `others` are the running workers with their CPUs. Returns none if there is nothing to choose.
///
/// CPUs are repeated until a list is longer than its process has threads. A list with one CPU for each
/// thread would pin them.
pub fn shared_cpus(
    nodes: &[NumaNode],
    others: &[(WorkerResourceNeeds, &[u32])],
    requirement: WorkerResourceNeeds,
) -> Vec<u32> {
    if nodes.len() < 2 {
        return Vec::new();
    }
    let capacity = |node| NumaNodeLoad {
        node,
        used_threads: 0,
        free_bytes: node.memory_bytes,
    };
    let mut capacities: Vec<NumaNodeLoad<'_>> = nodes.iter().map(capacity).collect();
    for (other, cpus) in others {
        let is_used = |capacity: &&mut NumaNodeLoad<'_>| {
            capacity.node.cpus.iter().any(|cpu| cpus.contains(cpu))
        };
        let mut used: Vec<_> = capacities.iter_mut().filter(is_used).collect();
        add_load(&mut used, other.threads, other.memory_bytes);
    }

    let threads = requirement.threads_per_process();
    let bytes = requirement.memory_bytes / u64::from(requirement.processes);
    let lists: Vec<Vec<u32>> = (0..requirement.processes)
        .map(|_| reserve_nodes(&mut capacities, threads, bytes))
        .collect();
    let length = lists.iter().map(Vec::len).fold(threads + 1, usize::max);
    let repeated = lists
        .iter()
        .flat_map(|cpus| cpus.iter().cycle().take(length));
    repeated.copied().collect()
}

/// Like [`shared_cpus`], for a worker that may use every core: all nodes, or all `configured` CPUs.
pub fn all_cpus(
    nodes: &[NumaNode],
    configured: &[u32],
    requirement: WorkerResourceNeeds,
) -> Vec<u32> {
    if configured.is_empty() {
        // Nodes list hyperthreads, so half of them would seem to hold a thread for each core.
        let threads = nodes.iter().map(|node| node.cpus.len() as u32).sum();
        return shared_cpus(
            nodes,
            &[],
            WorkerResourceNeeds {
                threads,
                ..requirement
            },
        );
    }
    configured.repeat(2 * requirement.processes as usize)
}

/// Occupies one node that can hold a process, else several, the least busy first. Returns their CPUs.
fn reserve_nodes(capacities: &mut [NumaNodeLoad<'_>], threads: usize, bytes: u64) -> Vec<u32> {
    let mut chosen: Vec<&mut NumaNodeLoad<'_>> = capacities.iter_mut().collect();
    chosen.sort_by_key(|capacity| {
        let cpus = capacity.node.cpus.len();
        let is_too_small = cpus < threads || capacity.free_bytes < bytes;
        (is_too_small, capacity.used_threads as usize * 1000 / cpus)
    });

    let mut cpus = Vec::new();
    let mut free_bytes = 0_u64;
    let mut count = 0;
    while count < chosen.len() && (cpus.len() < threads || free_bytes < bytes) {
        cpus.extend(&chosen[count].node.cpus);
        free_bytes = free_bytes.saturating_add(chosen[count].free_bytes);
        count += 1;
    }
    add_load(&mut chosen[..count], threads as u32, bytes);
    cpus
}

/// Divides threads and memory evenly among some nodes.
fn add_load(capacities: &mut [&mut NumaNodeLoad<'_>], threads: u32, bytes: u64) {
    let count = capacities.len() as u32;
    for capacity in capacities {
        capacity.used_threads += threads.div_ceil(count);
        capacity.free_bytes = capacity.free_bytes.saturating_sub(bytes / u64::from(count));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes with 100 bytes each and these numbers of CPUs. The CPUs of node 2 are 20, 21 and so on.
    fn server(cpus: &[u32]) -> Vec<NumaNode> {
        let node = |(id, count): (u32, &u32)| NumaNode {
            id,
            cpus: (id * 10..id * 10 + count).collect(),
            memory_bytes: 100,
        };
        (0..).zip(cpus).map(node).collect()
    }

    fn need(threads: u32, processes: u32, memory_bytes: u64) -> WorkerResourceNeeds {
        WorkerResourceNeeds {
            threads,
            processes,
            memory_bytes,
        }
    }

    /// Starts workers one after another. Returns the nodes of their processes, as in `0 1+2, 3`.
    fn place(cpus: &[u32], needs: &[WorkerResourceNeeds]) -> String {
        let mut placed = Vec::<(WorkerResourceNeeds, Vec<u32>)>::new();
        let mut words = Vec::new();
        for requirement in needs {
            let others: Vec<_> = placed.iter().map(|(n, cpus)| (*n, &cpus[..])).collect();
            let cpus = shared_cpus(&server(cpus), &others, *requirement);
            let each = cpus.len() / requirement.processes as usize;
            assert!(
                each > requirement.threads_per_process(),
                "no thread is pinned"
            );
            let nodes = cpus.chunks(each).map(|cpus| {
                let mut nodes: Vec<_> = cpus.iter().map(|cpu| (cpu / 10).to_string()).collect();
                nodes.sort();
                nodes.dedup();
                nodes.join("+")
            });
            words.push(nodes.collect::<Vec<_>>().join(" "));
            placed.push((*requirement, cpus));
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
        let own =
            |taken: &[u32], threads| exclusive_cpus(&[], &[0, 1, 4, 5], taken, need(threads, 1, 1));
        assert_eq!(own(&[], 2), [0, 1]);
        assert_eq!(own(&[0, 1], 2), [4, 5]);
        assert!(own(&[0, 4], 3).is_empty());
    }

    #[test]
    fn configured_cpus_come_from_one_node_if_it_has_enough() {
        let nodes = server(&[4, 4]);
        let configured = [0, 10, 1, 11, 2, 12];
        let own =
            |taken: &[u32], requirement| exclusive_cpus(&nodes, &configured, taken, requirement);
        assert_eq!(own(&[], need(2, 1, 1)), [0, 1]);
        assert_eq!(own(&[0, 1], need(2, 1, 1)), [10, 11]);
        assert_eq!(own(&[], need(4, 2, 1)), [0, 1, 10, 11]);
        assert_eq!(own(&[], need(4, 1, 1)), [0, 10, 1, 11]);
    }
}
