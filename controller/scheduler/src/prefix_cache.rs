//! The index for prefix-aware routing: which prompt prefixes the workers hold in their KV caches. It combines the last
//! report of each worker with the prompts that this controller has sent since.
//!
//! Soft state, pure: times are arguments. A worker reports once a second, and only blocks that it has computed. Without
//! the sent prompts, several jobs with the same prefix that arrive together would go to different workers.

mod shared;

use std::collections::{BTreeMap, HashMap, VecDeque};

use izar_common::health::{AgentReport, WorkerState};
use izar_common::id::{NodeId, WorkerId};
use izar_common::prefix::{PrefixBlockHash, PrefixCacheSketch, PromptBlocks};

use shared::SharedPrefixes;

/// How long a block counts as cached after it was sent to a worker. By then, the worker has computed and reported it,
/// unless it is overloaded.
pub const ROUTED_PREFIX_BLOCK_TTL_MS: u64 = 10_000;

/// Sent blocks that are remembered for each worker: those of a hundred prompts of 1,300 tokens. The
/// oldest are forgotten first. Together with a sketch of at most 64 KiB, a worker takes less than a
/// megabyte here.
pub const MAX_REMEMBERED_SENT_PREFIX_BLOCKS: usize = 8_192;

/// This many of a sent prompt's first blocks are remembered, besides its summary, so that short shared prefixes match.
const SENT_LEADING_BLOCKS: usize = 512;

/// The half-life of [`PrefixCacheIndex::recent_fill`]: about as long as a conversation needs its cache.
const FILL_HALF_LIFE_MS: f64 = 600_000.0;

/// The cached blocks of all workers.
#[derive(Debug, Default)]
pub struct PrefixCacheIndex {
    workers: HashMap<WorkerId, WorkerPrefixCache>,
    pub(crate) shared: SharedPrefixes,
}

/// The cached blocks of one worker process. A new process starts with none.
#[derive(Debug)]
struct WorkerPrefixCache {
    agent: NodeId,
    pid: Option<u32>,
    sketch: PrefixCacheSketch,
    sent: RecentlyRoutedPrefixBlocks,
    /// The uncached blocks that were sent to it, with their weights at `filled_ms`.
    fill: f64,
    filled_ms: u64,
}

impl WorkerPrefixCache {
    fn fill_at(&self, now_ms: u64) -> f64 {
        self.fill * (-(now_ms.saturating_sub(self.filled_ms) as f64) / FILL_HALF_LIFE_MS).exp2()
    }
}

impl PrefixCacheIndex {
    /// Records an agent's report. Workers that it does not list as ready, or that have restarted,
    /// hold nothing.
    pub fn handle_report(&mut self, agent: &NodeId, report: &AgentReport) {
        let mut ready_pids: BTreeMap<&WorkerId, Option<u32>> = BTreeMap::new();
        for worker in report
            .workers
            .iter()
            .filter(|worker| worker.state == WorkerState::Ready)
        {
            ready_pids.insert(&worker.worker, worker.pid);
        }
        self.workers
            .retain(|id, cache| cache.agent != *agent || ready_pids.get(id) == Some(&cache.pid));
        for (id, pid) in ready_pids {
            // The worker was moved here from another agent.
            if self
                .workers
                .get(id)
                .is_none_or(|cache| cache.agent != *agent)
            {
                let cache = WorkerPrefixCache {
                    agent: agent.clone(),
                    pid,
                    sketch: PrefixCacheSketch::default(),
                    sent: RecentlyRoutedPrefixBlocks::default(),
                    fill: 0.0,
                    filled_ms: 0,
                };
                self.workers.insert(id.clone(), cache);
            }
        }
    }
    /// Stores the sketch of a worker's KV cache, if its agent has reported that worker.
    pub fn update_sketch(&mut self, agent: &NodeId, worker: &WorkerId, sketch: PrefixCacheSketch) {
        if let Some(cache) = self
            .workers
            .get_mut(worker)
            .filter(|cache| cache.agent == *agent)
        {
            cache.sketch = sketch;
        }
    }
    /// Forgets an agent's workers.
    pub fn forget_agent(&mut self, agent: &NodeId) {
        self.workers.retain(|_, cache| cache.agent != *agent);
    }

    /// Records that a worker will add this many blocks to its cache.
    pub(crate) fn record_fill(&mut self, worker: &WorkerId, blocks: usize, now_ms: u64) {
        if let Some(cache) = self.workers.get_mut(worker) {
            cache.fill = cache.fill_at(now_ms) + blocks as f64;
            cache.filled_ms = now_ms;
        }
    }
    pub(crate) fn record_sent(&mut self, worker: &WorkerId, prompt: &PromptBlocks, now_ms: u64) {
        if let Some(cache) = self.workers.get_mut(worker) {
            cache.sent.record(prompt, now_ms);
        }
    }
    /// Returns how many of a prompt's first blocks a worker holds, or will hold soon.
    pub fn cached_blocks(
        &self,
        agent: &NodeId,
        worker: &WorkerId,
        prompt: &PromptBlocks,
        now_ms: u64,
    ) -> usize {
        let cache = self
            .workers
            .get(worker)
            .filter(|cache| cache.agent == *agent);
        cache.map_or(0, |cache| {
            prompt.cached_blocks(|hash| {
                cache.sketch.may_contain(hash) || cache.sent.contains(hash, now_ms)
            })
        })
    }
    /// The blocks that this controller has lately added to a worker's cache. The fewer, the longer each stays there.
    pub(crate) fn recent_fill(&self, worker: &WorkerId, now_ms: u64) -> u64 {
        (self.workers.get(worker)).map_or(0, |cache| cache.fill_at(now_ms) as u64)
    }
}

/// Recently sent blocks.
#[derive(Debug, Default)]
struct RecentlyRoutedPrefixBlocks {
    /// Blocks in the order in which they were sent. Only the newest entry of a block counts.
    queue: VecDeque<RoutedPrefixBlock>,
    last_sent_ms: HashMap<PrefixBlockHash, u64>,
}

#[derive(Debug, Clone, Copy)]
struct RoutedPrefixBlock {
    sent_ms: u64,
    block_hash: PrefixBlockHash,
}

impl RecentlyRoutedPrefixBlocks {
    fn record(&mut self, prompt: &PromptBlocks, now_ms: u64) {
        let leading = prompt.hashes().iter().take(SENT_LEADING_BLOCKS);
        for block_hash in leading.chain(prompt.summary()) {
            // If a prompt keeps coming, it is recorded again only when half of the time has passed.
            if self
                .last_sent_ms
                .get(block_hash)
                .is_some_and(|sent_ms| now_ms < sent_ms + ROUTED_PREFIX_BLOCK_TTL_MS / 2)
            {
                continue;
            }
            self.last_sent_ms.insert(*block_hash, now_ms);
            self.queue.push_back(RoutedPrefixBlock {
                sent_ms: now_ms,
                block_hash: *block_hash,
            });
        }
        while let Some(RoutedPrefixBlock {
            sent_ms,
            block_hash,
        }) = self.queue.front().copied()
            && (self.queue.len() > MAX_REMEMBERED_SENT_PREFIX_BLOCKS
                || sent_ms + ROUTED_PREFIX_BLOCK_TTL_MS < now_ms)
        {
            self.queue.pop_front();
            if self.last_sent_ms.get(&block_hash) == Some(&sent_ms) {
                self.last_sent_ms.remove(&block_hash);
            }
        }
    }
    fn contains(&self, block_hash: &PrefixBlockHash, now_ms: u64) -> bool {
        self.last_sent_ms
            .get(block_hash)
            .is_some_and(|sent_ms| now_ms <= sent_ms + ROUTED_PREFIX_BLOCK_TTL_MS)
    }
}

#[cfg(test)]
mod tests {
    use izar_common::prefix::{PREFIX_BLOCK_TOKENS, PrefixBlockHasher};

    use super::*;
    use crate::fixture::fleet;

    fn names(prompt: u8, count: u32) -> Vec<PrefixBlockHash> {
        let tokens: Vec<u32> = (0..count * PREFIX_BLOCK_TOKENS as u32).collect();
        PrefixBlockHasher::new([prompt; 16]).hash_blocks(&tokens, usize::MAX)
    }
    fn blocks(hashes: &[PrefixBlockHash]) -> PromptBlocks {
        hashes.iter().copied().collect()
    }
    fn a1() -> NodeId {
        "a1".parse().unwrap()
    }
    fn worker() -> WorkerId {
        "m.0".parse().unwrap()
    }
    fn reported(said: &str, pid: u32) -> AgentReport {
        let mut report = fleet(said, 0).agents[&a1()]
            .report
            .as_deref()
            .cloned()
            .unwrap();
        report.workers[0].pid = Some(pid);
        report
    }
    fn prefixes() -> PrefixCacheIndex {
        let mut prefixes = PrefixCacheIndex::default();
        prefixes.handle_report(&a1(), &reported("a1 m.0 ready 0 0 0", 7));
        prefixes
    }
    fn held(prefixes: &PrefixCacheIndex, block_hashes: &[PrefixBlockHash], now_ms: u64) -> usize {
        prefixes.cached_blocks(&a1(), &worker(), &blocks(block_hashes), now_ms)
    }

    #[test]
    fn reported_and_sent_blocks_count_together() {
        let mut prefixes = prefixes();
        let prompt = names(1, 10);
        prefixes.update_sketch(&a1(), &worker(), PrefixCacheSketch::of(prompt[..4].iter()));
        prefixes.record_sent(&worker(), &blocks(&prompt[4..9]), 100);
        assert_eq!(
            (
                held(&prefixes, &prompt, 100),
                held(&prefixes, &names(2, 10), 100)
            ),
            (9, 0)
        );
        assert_eq!(
            held(&prefixes, &prompt, 101 + ROUTED_PREFIX_BLOCK_TTL_MS),
            4,
            "it was not computed after all"
        );
    }

    #[test]
    fn a_prompt_that_keeps_coming_stays_and_the_memory_is_bounded() {
        let mut prefixes = prefixes();
        let prompt = names(1, 3);
        (0..20).for_each(|i| {
            prefixes.record_sent(
                &worker(),
                &blocks(&prompt),
                i * ROUTED_PREFIX_BLOCK_TTL_MS / 4,
            )
        });
        assert_eq!(held(&prefixes, &prompt, 5 * ROUTED_PREFIX_BLOCK_TTL_MS), 3);
        for other in names(2, MAX_REMEMBERED_SENT_PREFIX_BLOCKS as u32).chunks(SENT_LEADING_BLOCKS)
        {
            prefixes.record_sent(&worker(), &blocks(other), 5 * ROUTED_PREFIX_BLOCK_TTL_MS);
        }
        assert_eq!(
            (
                held(&prefixes, &prompt, 5 * ROUTED_PREFIX_BLOCK_TTL_MS),
                held(&prefixes, &names(2, 9), 5 * ROUTED_PREFIX_BLOCK_TTL_MS)
            ),
            (0, 9)
        );
        let sent = &prefixes.workers[&worker()].sent;
        assert!(
            sent.queue.len() == MAX_REMEMBERED_SENT_PREFIX_BLOCKS
                && sent.last_sent_ms.len() == MAX_REMEMBERED_SENT_PREFIX_BLOCKS
        );
    }

    #[test]
    fn a_process_that_has_ended_holds_nothing() {
        let prompt = names(1, 4);
        let check = |expected, change: &dyn Fn(&mut PrefixCacheIndex)| {
            let mut prefixes = prefixes();
            prefixes.update_sketch(&a1(), &worker(), PrefixCacheSketch::of(prompt[..2].iter()));
            prefixes.record_sent(&worker(), &blocks(&prompt), 0);
            change(&mut prefixes);
            assert_eq!(held(&prefixes, &prompt, 0), expected);
        };
        check(4, &|p| {
            p.handle_report(&a1(), &reported("a1 m.0 ready 3 0 0", 7))
        });
        check(0, &|p| {
            p.handle_report(&a1(), &reported("a1 m.0 ready 0 0 0", 8))
        });
        check(0, &|p| {
            p.handle_report(&a1(), &reported("a1 m.0 loading 0 0 0", 7))
        });
        check(0, &|p| {
            p.handle_report(&a1(), &reported("a1 m.1 ready 0 0 0", 7))
        });
        check(0, &|p| p.forget_agent(&a1()));
        let a2: NodeId = "a2".parse().unwrap();
        check(4, &|p| p.forget_agent(&a2));
        check(0, &|p| {
            p.handle_report(&a2, &reported("a1 m.0 ready 0 0 0", 7))
        });
        check(4, &|p| {
            p.update_sketch(&a2, &worker(), PrefixCacheSketch::default())
        });
    }
}
