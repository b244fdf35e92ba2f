//! Times the choice among 200 replicas for a prompt of 128,000 tokens, and the hashing of its blocks.
//!
//!     cargo run --release -p izar-scheduler --example choose_worker
//!
//! Every replica has a full sketch and prompts to read. They all hold at least half of the prompt, so that none is
//! ruled out early.

use std::hint::black_box;
use std::time::{Duration, Instant};

use izar_common::id::{Hash, TurnId};
use izar_common::prefix::{PrefixBlockHasher, PrefixCacheSketch, PromptBlocks};
use izar_common::wire::Extensible;
use izar_common::wire::work::{AgentWorkReport, PendingPrefill, WorkerWork};
use izar_scheduler::fixture;
use izar_scheduler::prefix_cache::PrefixCacheIndex;
use izar_scheduler::routing::{JobRoutingRequirements, choose_worker};

const REPLICAS: usize = 200;
const PROMPT_TOKENS: u32 = 128_000;
const OTHER_CACHED_TOKENS: usize = 380_000;
const ROUNDS: usize = 201;

fn main() {
    let plan = Vec::from_iter((0..REPLICAS).map(|nth| format!("m.{nth}@a{nth}")));
    let reports = Vec::from_iter((0..REPLICAS).map(|nth| format!("a{nth} m.{nth} ready 2 0 1")));
    let config = fixture::config(&format!("m {REPLICAS}"), &plan.join(" "));
    let mut fleet = fixture::fleet(&reports.join("\n"), 0);

    let hasher = PrefixBlockHasher::new([1; 16]);
    let tokens = Vec::from_iter(0..PROMPT_TOKENS);
    let prompt = PromptBlocks::new(&hasher, &tokens);
    let other_prompts = PromptBlocks::new(&hasher, &vec![7; OTHER_CACHED_TOKENS]);
    let mut prefixes = PrefixCacheIndex::default();
    for (nth, (agent, view)) in fleet.agents.iter_mut().enumerate() {
        let worker = view.workers()[0].worker.clone();
        let held_blocks = prompt.hashes().len() * (REPLICAS + nth) / (2 * REPLICAS);
        let cached = [&prompt.hashes()[..held_blocks], other_prompts.hashes()].concat();
        prefixes.handle_report(agent, view.report.as_ref().expect("it has reported"));
        prefixes.update_sketch(agent, &worker, PrefixCacheSketch::of(cached.iter()));
        let workers = [(worker, Extensible(busy_worker()))].into();
        view.handle_work(AgentWorkReport { workers }, 0);
    }

    let deployment = "m".parse().expect("it is a name");
    let requirements = JobRoutingRequirements {
        known_tokens: PROMPT_TOKENS,
        blocks: &prompt,
        ..JobRoutingRequirements::any(&deployment, Hash([1; 32]), 0)
    };
    let hashing = median_time(|| PromptBlocks::new(&hasher, &tokens));
    let choosing = median_time(|| {
        let chosen = choose_worker(&fleet, &prefixes, &config, &requirements);
        let chosen = chosen.expect("every replica has room");
        chosen.record_in(&mut prefixes, &prompt, 0);
    });
    println!("hashing {PROMPT_TOKENS} tokens: {hashing:.2?}");
    println!("choosing among {REPLICAS} replicas: {choosing:.2?}");
}

fn busy_worker() -> WorkerWork {
    let prefills = [1, 2].map(|turn| PendingPrefill {
        turn: TurnId(turn),
        tokens: 5_000,
    });
    WorkerWork {
        prefills: Some(prefills.into()),
        prefill_tokens_per_s: Some(2_000),
        mean_answer_ms: Some(30_000),
        ..WorkerWork::default()
    }
}

fn median_time<T>(mut run: impl FnMut() -> T) -> Duration {
    let mut times = Vec::from_iter((0..ROUNDS).map(|_| {
        let began = Instant::now();
        black_box(run());
        began.elapsed()
    }));
    times.sort_unstable();
    times[ROUNDS / 2]
}
