//! Where jobs go, on clusters that are written as words.

mod work;

use izar_common::prefix::PrefixBlockHash;

use super::*;
use crate::fixture::{config, fleet};

const NOW: u64 = 100_000;

/// A prompt of 125 blocks.
const TOKENS: u32 = 2_000;

fn names() -> Vec<PrefixBlockHash> {
    (0..TOKENS / 16)
        .map(|block| std::array::from_fn(|i| (block as usize * 31 + i * 7) as u8))
        .collect()
}

/// `held` has words of the form `worker:blocks`: how many of the prompt's first blocks each
/// worker holds.
fn prefixes(fleet: &FleetView, held: &str) -> PrefixCacheIndex {
    let mut prefixes = PrefixCacheIndex::default();
    fleet
        .agents
        .iter()
        .for_each(|(agent, view)| prefixes.handle_report(agent, view.report.as_ref().unwrap()));
    for word in held.split_whitespace() {
        let (worker, blocks) = word.split_once(':').unwrap();
        prefixes.record_sent(
            &worker.parse().unwrap(),
            &names().into_iter().take(blocks.parse().unwrap()).collect(),
            NOW,
        );
    }
    prefixes
}

/// `wanted` has words of the form `deployment replicas`, and `plan` of the form `worker@agent`.
/// `said` has lines of the form `agent worker state running waiting in_flight`. For `held`, see
/// [`prefixes`].
fn placed(
    wanted: &str,
    plan: &str,
    said: &str,
    held: &str,
    change: impl Fn(&mut JobRoutingRequirements<'_>),
) -> Result<ChosenWorker, RoutingError> {
    let config = config(wanted, plan);
    let mut fleet = fleet(said, NOW);
    if let Some(view) = fleet.agents.get_mut("late") {
        view.last_report_ms = NOW - AGENT_REPORT_LATE_AFTER_MS - 1;
    }
    let deployment = "m".parse().unwrap();
    let blocks = names().into_iter().collect();
    let mut required = JobRoutingRequirements {
        known_tokens: TOKENS,
        blocks: &blocks,
        ..JobRoutingRequirements::any(&deployment, Hash([1; 32]), NOW)
    };
    required.numerics = Some(NumericsId(1));
    change(&mut required);
    choose_worker(&fleet, &prefixes(&fleet, held), &config, &required)
}

/// Returns the place as `worker@agent`, or the reason.
fn required(wanted: &str, plan: &str, said: &str, avoid: &[&str], seed: u64) -> String {
    let avoid: Vec<WorkerId> = avoid.iter().map(|worker| worker.parse().unwrap()).collect();
    let deployment = "m".parse().unwrap();
    let config = config(wanted, plan);
    let mut fleet = fleet(said, NOW);
    if let Some(view) = fleet.agents.get_mut("late") {
        view.last_report_ms = NOW - AGENT_REPORT_LATE_AFTER_MS - 1;
    }
    let required = JobRoutingRequirements {
        numerics: Some(NumericsId(1)),
        avoid: &avoid,
        seed,
        ..JobRoutingRequirements::any(&deployment, Hash([1; 32]), NOW)
    };
    match choose_worker(&fleet, &PrefixCacheIndex::default(), &config, &required) {
        Ok(place) => format!("{}@{}", place.worker, place.agent),
        Err(reason) => reason.to_string(),
    }
}

fn check(said: &str, expected: &str) {
    assert_eq!(
        required("m 2", "m.0@a1 m.1@a2", said, &[], 0),
        expected,
        "{said}"
    );
}

#[test]
fn the_least_loaded_ready_worker_is_chosen() {
    check("a1 m.0 ready 3 0 0\na2 m.1 ready 2 0 0", "m.1@a2");
    check("a1 m.0 ready 1 0 0\na2 m.1 ready 0 2 0", "m.0@a1");
    check("a1 m.0 ready 1 0 3\na2 m.1 ready 2 0 2", "m.1@a2");
    check("a1 m.0 loading 0 0 0\na2 m.1 ready 9 0 0", "m.1@a2");
    check("a1 m.0 ready 0 0 0 x\na2 m.1 ready 9 0 0", "m.1@a2");
}

#[test]
fn the_reason_names_the_states_of_the_replicas() {
    let both = "no replica of m is ready (1 loading the model, 1 failed and waiting for a restart)";
    check("a1 m.0 loading 0 0 0\na2 m.1 backoff 0 0 0", both);
    check(
        "a1 m.0 fetching 0 0 0",
        "no replica of m is ready (1 unreachable, 1 fetching the model)",
    );
    check(
        "a1 m.0 ready 0 0 0 x\na2 n.0 ready 0 0 0",
        "no replica of m is ready (1 starting, 1 with another revision)",
    );
    assert_eq!(
        required("m 2", "", "a1 m.0 ready 0 0 0", &[], 0),
        "no replica of m is ready (2 without an agent)"
    );
    assert_eq!(
        required("n 2", "n.0@a1", "a1 n.0 ready 0 0 0", &[], 0),
        "there is no deployment m"
    );
}

#[test]
fn a_full_worker_is_skipped_and_the_reason_says_if_all_are_full() {
    check("a1 m.0 ready 4 28 0\na2 m.1 ready 4 27 0", "m.1@a2");
    check(
        "a1 m.0 ready 4 28 0\na2 m.1 ready 0 0 32",
        "all 2 ready replicas of m are full",
    );
    check(
        "a1 m.0 ready 4 28 0\na2 m.1 loading 0 0 0",
        "all 1 ready replicas of m are full",
    );
}

#[test]
fn an_agent_gets_no_more_jobs_than_it_has_streams() {
    assert_eq!(
        required(
            "m 1",
            "m.0@a1",
            &format!("a1 m.0 ready 0 0 0\na1 n.0 ready 0 0 {MAX_JOBS_PER_AGENT}"),
            &[],
            0
        ),
        "all 1 ready replicas of m are full"
    );
}

/// The first worker's GPU only gives it `share` percent.
fn with_share(said: &str, share: u8, late_ms: u64) -> Result<String, RoutingError> {
    let config = config("m 2", "m.0@a1 m.1@a2");
    let mut fleet = fleet(said, NOW);
    let view = fleet.agents.get_mut("a1").unwrap();
    view.last_report_ms = NOW - late_ms;
    let report = view.report.as_mut().map(std::sync::Arc::make_mut).unwrap();
    report.workers[0].share = share;
    report.health.gpus = vec![crate::fixture::gpu(
        "gpu-1",
        izar_common::health::gpu::GpuState::Healthy,
    )];
    let deployment = "m".parse().unwrap();
    let required = JobRoutingRequirements::any(&deployment, Hash([1; 32]), NOW);
    choose_worker(&fleet, &PrefixCacheIndex::default(), &config, &required)
        .map(|place| place.worker.to_string())
}

#[test]
fn a_degraded_gpu_gets_fewer_jobs() {
    let said = "a1 m.0 ready 1 0 0\na2 m.1 ready 2 0 0";
    assert_eq!(with_share(said, 100, 0).unwrap(), "m.0");
    assert_eq!(
        with_share(said, 25, 0).unwrap(),
        "m.1",
        "one job in one place is more than two in four"
    );
    // Eight batches of one place each.
    assert!(with_share("a1 m.0 ready 1 7 0\na2 m.1 loading 0 0 0", 25, 0).is_err());
    assert!(with_share("a1 m.0 ready 1 6 0\na2 m.1 loading 0 0 0", 25, 0).is_ok());
}

#[test]
fn gpus_of_silent_agents_get_no_jobs() {
    let said = "a1 m.0 ready 0 0 0\na2 m.1 loading 0 0 0";
    assert!(with_share(said, 100, GPU_HEALTH_STALE_AFTER_MS).is_ok());
    assert!(with_share(said, 100, GPU_HEALTH_STALE_AFTER_MS + 1).is_err());
}

#[test]
fn equals_share_the_jobs() {
    let said = "a1 m.0 ready 1 0 0\na1 m.1 ready 1 0 0\na2 m.2 ready 1 0 0";
    let place = |i| required("m 3", "m.0@a1 m.1@a1 m.2@a2", said, &[], i);
    let places: Vec<String> = (0..300).map(place).collect();
    for worker in ["m.0@a1", "m.1@a1", "m.2@a2"] {
        let share = places.iter().filter(|place| *place == worker).count();
        assert!((70..130).contains(&share), "{worker} got {share} of 300");
    }
    assert!(
        (0..100).all(|i| place(i) == places[i as usize]),
        "the same number gives the same draw"
    );
}

#[test]
fn two_different_workers_are_drawn_if_there_are_two() {
    for count in 1..7 {
        let mut seen = vec![0; count];
        for rotation in 0..1000 {
            let (first, second) = pick_two(rotation, count);
            assert!(first != second || count == 1);
            [first, second]
                .into_iter()
                .for_each(|drawn| seen[drawn] += 1);
        }
        assert!(seen.iter().all(|n| *n > 1000 / count), "{seen:?}");
    }
}

/// Two replicas are wanted on two agents. For `held`, see [`prefixes`].
fn check_held(said: &str, held: &str, expected: &str) {
    let place = placed("m 2", "m.0@a1 m.1@a2", said, held, |_| ()).unwrap();
    assert_eq!(
        place.worker.as_str(),
        expected,
        "{said} {held}: {}",
        place.decision
    );
}

#[test]
fn a_cached_beginning_outweighs_some_load_but_not_any() {
    let idle = "a1 m.0 ready 0 0 0\na2 m.1 ready 0 0 0";
    check_held(idle, "m.0:60", "m.0");
    check_held(idle, "m.1:60", "m.1");
    check_held(idle, "m.0:20 m.1:60", "m.1");
    // In a batch of four, one job costs 1,024 tokens.
    check_held("a1 m.0 ready 1 0 0\na2 m.1 ready 0 0 0", "m.0:125", "m.0");
    check_held("a1 m.0 ready 3 0 0\na2 m.1 ready 0 0 0", "m.0:125", "m.0");
    check_held("a1 m.0 ready 3 0 0\na2 m.1 ready 0 0 0", "m.0:10", "m.1");
    check_held("a1 m.0 ready 3 0 0\na2 m.1 ready 2 0 0", "m.0:125", "m.0");
}

#[test]
fn among_nearly_equal_workers_the_less_loaded_one_is_chosen() {
    // Two more jobs cost 2,048 tokens, and so do 256 that are computed again.
    let said = "a1 m.0 ready 2 0 0\na2 m.1 ready 0 0 0";
    let chosen = |i| {
        placed("m 2", "m.0@a1 m.1@a2", said, "m.0:16", |required| {
            required.seed = i
        })
        .unwrap()
        .worker
    };
    assert!(
        (0..20).all(|i| chosen(i).as_str() == "m.1"),
        "both workers are drawn"
    );
}

#[test]
fn exactness_and_reliability_matter_more_than_the_cache() {
    let said = "a1 m.0 ready 0 0 0 other\na2 m.1 ready 3 0 0";
    check_held(said, "m.0:62", "m.1");
    let place = placed(
        "m 2",
        "m.0@late m.1@a2",
        "late m.0 ready 0 0 0\na2 m.1 ready 3 0 0",
        "m.0:62",
        |_| (),
    );
    assert_eq!(place.unwrap().worker.as_str(), "m.1");
}

#[test]
fn a_place_comes_with_its_reasons() {
    let said = "a1 m.0 ready 1 0 0\na2 m.1 ready 3 1 0";
    let place = placed("m 2", "m.0@a1 m.1@a2", said, "m.0:10", |_| ()).unwrap();
    assert_eq!(
        (
            place.decision.chosen.cached_tokens,
            place.decision.chosen.cost
        ),
        (160, 1840 + 1024)
    );
    assert_eq!(
        place.decision.to_string(),
        "m.0 (160 of 2000 tokens cached, 1 jobs for 4 places), best of 2; \
         then m.1 (0 of 2000 tokens cached, 4 jobs for 4 places)"
    );
    let alone = placed(
        "m 1",
        "m.0@a1",
        "a1 m.0 ready 0 0 0 other",
        "m.0:62",
        |required| required.known_tokens = 992,
    )
    .unwrap();
    assert_eq!(
        (
            alone.decision.chosen.cached_tokens,
            &alone.decision.runner_up
        ),
        (991, &None),
        "the last token is computed"
    );
    assert!(alone.decision.to_string().contains("with other numerics"));
}

#[test]
fn an_urgent_job_fits_where_others_do_not() {
    let full = format!("a1 m.0 ready 4 28 0\na1 n.0 ready 0 0 {MAX_JOBS_PER_AGENT}");
    for said in ["a1 m.0 ready 4 28 0", full.as_str()] {
        let place = |class| placed("m 1", "m.0@a1", said, "", |required| required.class = class);
        assert!(place(PriorityClass::Urgent).is_ok(), "{said}");
        assert!(
            matches!(
                place(PriorityClass::Interactive),
                Err(RoutingError::AllFull { .. })
            ),
            "{said}"
        );
    }
    let full = placed("m 1", "m.0@a1", "a1 m.0 ready 4 32 0", "", |required| {
        required.class = PriorityClass::Urgent
    });
    assert!(
        matches!(full, Err(RoutingError::AllFull { .. })),
        "urgent jobs have a limit as well"
    );
}

#[test]
fn a_worker_that_failed_the_job_or_whose_agent_is_late_comes_last() {
    let said = "a1 m.0 ready 0 0 0\na2 m.1 ready 9 0 0";
    assert_eq!(
        required("m 2", "m.0@a1 m.1@a2", said, &["m.0"], 0),
        "m.1@a2"
    );
    assert_eq!(required("m 1", "m.0@a1", said, &["m.0"], 0), "m.0@a1");
    assert_eq!(
        required(
            "m 2",
            "m.0@late m.1@a2",
            "late m.0 ready 0 0 0\na2 m.1 ready 9 0 0",
            &[],
            0
        ),
        "m.1@a2"
    );
}

#[test]
fn a_worker_that_continues_with_the_same_tokens_comes_first() {
    let said = "a1 m.0 ready 9 0 0\na2 m.1 ready 0 0 0 other";
    assert_eq!(
        required("m 2", "m.0@a1 m.1@a2", said, &["m.0"], 0),
        "m.0@a1"
    );
    assert_eq!(
        required("m 1", "m.1@a2", "a2 m.1 ready 0 0 0 other", &[], 0),
        "m.1@a2"
    );
}

#[test]
fn a_retiring_worker_only_continues_answers_that_no_other_can_continue_exactly() {
    let said = "a1 m.0 ready 0 0 0\na2 m.1 ready 9 0 0";
    assert_eq!(required("m 1", "m.0@a1! m.1@a2", said, &[], 0), "m.1@a2");
    assert_eq!(
        required("m 1", "m.0@a1!", said, &[], 0),
        "m.0@a1",
        "it has the numerics of the beginning"
    );
    let other = "a1 m.0 ready 0 0 0 other";
    assert_eq!(
        required("m 1", "m.0@a1!", other, &[], 0),
        "no replica of m is ready (1 without an agent)"
    );
    // Who waited for a revision that is wanted no longer.
    let config = config("m 1", "m.0@a1-9! m.1@a2");
    let deployment = "m".parse().unwrap();
    let fleet = fleet("a1 m.0 ready 0 0 0 x\na2 m.1 ready 0 0 0", NOW);
    let place = |revision| {
        let required = JobRoutingRequirements::any(&deployment, Hash([revision; 32]), NOW);
        choose_worker(&fleet, &PrefixCacheIndex::default(), &config, &required)
            .unwrap()
            .worker
            .to_string()
    };
    assert_eq!((place(9).as_str(), place(1).as_str()), ("m.0", "m.1"));
}

#[test]
fn new_requests_are_for_the_wanted_revision_once_a_worker_of_it_is_ready() {
    let revision = |plan: &str, said: &str| {
        let config = config("m 1", plan);
        super::serving_revision(&fleet(said, NOW), &config, &config.deployments["m"]).0[0]
    };
    let old = "a1 m.0 ready 0 0 0 x\na2 m.1";
    assert_eq!(
        revision("m.0@a1-9 m.1@a2", &format!("{old} loading 0 0 0")),
        9
    );
    assert_eq!(
        revision("m.0@a1-9 m.1@a2", &format!("{old} ready 0 0 0")),
        1
    );
    assert_eq!(revision("m.1@a2", &format!("{old} loading 0 0 0")), 1);
}

#[test]
fn a_cordoned_agent_gets_a_job_only_if_no_other_can_take_it() {
    let mut config = config("m 2", "m.0@a1 m.1@a2");
    config
        .cordon_states
        .insert("a1".parse().unwrap(), izar_state::Standing::Cordoned);
    let place = |said: &str| {
        let deployment = "m".parse().unwrap();
        let revision = Hash([1; 32]);
        let required = JobRoutingRequirements::any(&deployment, revision, NOW);
        super::choose_worker(
            &fleet(said, NOW),
            &PrefixCacheIndex::default(),
            &config,
            &required,
        )
        .unwrap()
        .worker
        .to_string()
    };
    assert_eq!(place("a1 m.0 ready 0 0 0\na2 m.1 ready 9 0 0"), "m.1");
    assert_eq!(place("a1 m.0 ready 0 0 0\na2 m.1 loading 0 0 0"), "m.0");
}

#[test]
fn a_worker_that_the_plan_has_moved_away_gets_nothing() {
    assert_eq!(
        required(
            "m 1",
            "m.0@a2",
            "a1 m.0 ready 0 0 0\na2 m.0 ready 5 0 0",
            &[],
            0
        ),
        "m.0@a2"
    );
}
