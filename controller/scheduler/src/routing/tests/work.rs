//! Where jobs go when workers report their work.

use std::sync::Arc;

use izar_common::id::TurnId;
use izar_common::prefix::{PrefixBlockHasher, PrefixCacheSketch};
use izar_common::wire::Extensible;
use izar_common::wire::work::{AgentWorkReport, PendingPrefill};

use super::*;

const IDLE: [&str; 2] = ["0 0 0"; 2];

/// Two replicas with four slots each, `m.0` on `a0` and `m.1` on `a1`.
struct Site {
    config: ReplicatedConfig,
    fleet: FleetView,
    prefixes: PrefixCacheIndex,
    routed_jobs: u64,
}

fn ids(replica: usize) -> (NodeId, WorkerId) {
    let agent = format!("a{replica}").parse().unwrap();
    (agent, format!("m.{replica}").parse().unwrap())
}

/// Each part is a token and how often it is repeated.
fn prompt(parts: &[(u32, usize)]) -> PromptBlocks {
    let tokens = parts.iter().flat_map(|(token, count)| vec![*token; *count]);
    PromptBlocks::new(&PrefixBlockHasher::new([1; 16]), &Vec::from_iter(tokens))
}

fn reading(turn: u128, tokens: u32) -> WorkerWork {
    let turn = TurnId(turn);
    WorkerWork {
        prefills: Some(vec![PendingPrefill { turn, tokens }]),
        ..WorkerWork::default()
    }
}

fn with_rate(tokens_per_s: u32, work: WorkerWork) -> WorkerWork {
    WorkerWork {
        prefill_tokens_per_s: Some(tokens_per_s),
        ..work
    }
}

impl Site {
    /// Each load has the form `running waiting in_flight`.
    fn new([first, second]: [&str; 2]) -> Self {
        let fleet = fleet(&format!("a0 m.0 ready {first}\na1 m.1 ready {second}"), NOW);
        Self {
            config: config("m 2", "m.0@a0 m.1@a1"),
            prefixes: prefixes(&fleet, ""),
            fleet,
            routed_jobs: 0,
        }
    }

    fn view(&mut self, replica: usize) -> &mut AgentView {
        self.fleet.agents.get_mut(&ids(replica).0).unwrap()
    }

    fn report(&mut self, replica: usize, work: WorkerWork) {
        let workers = [(ids(replica).1, Extensible(work))].into();
        self.view(replica)
            .handle_work(AgentWorkReport { workers }, NOW);
    }

    fn cache(&mut self, replica: usize, prompt: &PromptBlocks) {
        let (agent, worker) = ids(replica);
        let sketch = PrefixCacheSketch::of(prompt.hashes().iter());
        self.prefixes.update_sketch(&agent, &worker, sketch);
    }

    fn choose(&self, prompt: &PromptBlocks) -> ChosenWorker {
        let deployment = "m".parse().unwrap();
        let required = JobRoutingRequirements {
            known_tokens: (prompt.hashes().len() * PREFIX_BLOCK_TOKENS) as u32 + 1,
            blocks: prompt,
            seed: self.routed_jobs,
            ..JobRoutingRequirements::any(&deployment, Hash([1; 32]), NOW)
        };
        choose_worker(&self.fleet, &self.prefixes, &self.config, &required).unwrap()
    }

    fn replica_for(&self, prompt: &PromptBlocks) -> usize {
        usize::from(self.choose(prompt).worker == ids(1).1)
    }

    /// Routes a job that ends at once, and returns its replica.
    fn send(&mut self, prompt: &PromptBlocks) -> usize {
        let chosen = self.choose(prompt);
        chosen.record_in(&mut self.prefixes, prompt, NOW);
        self.routed_jobs += 1;
        usize::from(chosen.worker == ids(1).1)
    }
}

#[test]
fn a_question_avoids_a_long_prompt_and_the_decision_says_so() {
    let mut site = Site::new(["1 0 0", "3 0 0"]);
    site.report(0, reading(1, 60_000));
    assert_eq!(
        site.choose(&prompt(&[(1, 160)])).decision.to_string(),
        "m.1 (0 of 161 tokens cached, 3 jobs for 4 places), best of 2; \
         then m.0 (0 of 161 tokens cached, behind 60000 tokens, 1 jobs for 4 places)"
    );
}

#[test]
fn an_own_prompt_counts_once_from_its_sending_to_its_first_output() {
    let mut site = Site::new(IDLE);
    let (agent, worker) = ids(0);
    let turn = TurnId(1);
    let prefill = PendingPrefill { turn, tokens: 900 };
    site.fleet.begin_prefill(&agent, &worker, prefill);
    site.report(0, reading(2, 50));
    assert_eq!(site.view(0).queued_tokens(&worker), 950);
    site.report(0, reading(1, 700));
    assert_eq!(site.view(0).queued_tokens(&worker), 700);
    site.fleet.end_prefill(&agent, &worker, turn);
    assert_eq!(site.view(0).queued_tokens(&worker), 0);

    // A prompt may end before any report names it.
    site.fleet.begin_prefill(&agent, &worker, prefill);
    site.fleet.end_prefill(&agent, &worker, turn);
    assert!(site.view(0).unreported_prefills.is_empty());
}

#[test]
fn a_conversation_waits_for_its_cache_unless_that_takes_far_longer() {
    let mut site = Site::new(IDLE);
    site.cache(0, &prompt(&[(0, 20_000), (1, 4_000)]));
    site.cache(1, &prompt(&[(0, 20_000)]));
    let next_turn = prompt(&[(0, 20_000), (1, 4_500)]);
    site.report(0, reading(1, 20_000));
    assert_eq!(site.replica_for(&next_turn), 0);
    site.report(0, reading(1, 40_000));
    assert_eq!(site.replica_for(&next_turn), 1);
}

#[test]
fn a_free_slot_and_free_cache_come_before_any_cached_prefix() {
    let document = prompt(&[(0, 100_000)]);
    let question = prompt(&[(0, 100_000), (1, 1_600)]);
    let replica = |loads, free_blocks: u32| {
        let mut site = Site::new(loads);
        site.cache(0, &document);
        let load = &mut Arc::make_mut(site.view(0).report.as_mut().unwrap()).workers[0].load;
        load.blocks = 10_000;
        load.blocks_used = 10_000 - free_blocks;
        site.replica_for(&question)
    };
    assert_eq!(replica(["3 0 0", "0 0 0"], 9_000), 0);
    assert_eq!(replica(["4 0 0", "3 0 0"], 9_000), 1);
    assert_eq!(replica(["3 0 0", "3 0 0"], 90), 1);
    assert_eq!(replica(["4 0 0", "4 0 0"], 9_000), 0);
    // Otherwise the queue would keep releasing requests for the other replica, and this one would get them all.
    assert_eq!(replica(["4 1 0", "4 0 0"], 9_000), 1);
}

#[test]
fn a_slot_is_free_as_soon_as_an_own_job_ends() {
    let mut site = Site::new(["4 0 4", "4 0 4"]);
    let turn = prompt(&[(0, 8_000)]);
    site.cache(0, &turn);
    let (agent, worker) = ids(1);
    site.fleet.end_job(&agent, &worker);
    assert_eq!(site.replica_for(&turn), 1);
}

#[test]
fn a_slow_replica_gets_what_it_would_finish_sooner() {
    let mut site = Site::new(IDLE);
    site.report(0, with_rate(3_000, reading(1, 30_000)));
    site.report(1, with_rate(1_000, WorkerWork::default()));
    assert_eq!(site.replica_for(&prompt(&[(1, 30_000)])), 0);
    assert_eq!(site.replica_for(&prompt(&[(1, 10_000)])), 1);
}

#[test]
fn the_longer_answers_take_the_more_other_jobs_weigh() {
    let replica = |answer_s: u64| {
        let mut site = Site::new(["3 0 0", "0 0 0"]);
        let turn = prompt(&[(1, 1_000)]);
        site.cache(0, &turn);
        let work = WorkerWork {
            mean_answer_ms: Some(1_000 * answer_s),
            ..WorkerWork::default()
        };
        site.report(0, with_rate(2_000, work));
        site.replica_for(&turn)
    };
    assert_eq!([replica(10), replica(1_800)], [0, 1]);
}

#[test]
fn conversations_behind_shared_instructions_fill_both_caches_and_stay_there() {
    let mut site = Site::new(IDLE);
    // A small difference in speed must not decide.
    site.report(0, with_rate(1_200, WorkerWork::default()));
    site.report(1, with_rate(1_000, WorkerWork::default()));
    let turn = |user: u32, tokens| prompt(&[(0, 9_000), (user, tokens)]);
    let homes: Vec<usize> = (1..=16).map(|user| site.send(&turn(user, 1_000))).collect();
    assert!((6..=10).contains(&homes.iter().sum::<usize>()), "{homes:?}");
    for tokens in [1_050, 1_100, 2_000] {
        let replicas: Vec<usize> = (1..=16)
            .map(|user| site.send(&turn(user, tokens)))
            .collect();
        assert_eq!(replicas, homes);
    }
}

#[test]
fn a_document_with_some_questions_is_computed_once() {
    let mut site = Site::new(IDLE);
    let home = site.send(&prompt(&[(0, 100_000)]));
    for question in 1..=20 {
        assert_eq!(site.send(&prompt(&[(0, 100_000), (question, 300)])), home);
    }
}
