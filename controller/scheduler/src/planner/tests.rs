//! Tests the planner's decisions with clusters that are written as words, and checks that no
//! rollout removes a ready worker before its replacement is ready.

mod gpus;
mod retirement;

use izar_common::id::Hash;
use izar_common::wire::agent::CudaInventory;

use super::*;
use crate::fixture::{config, empty_report, fleet, gpu};

const NOW: u64 = 1_000_000;
const TIMES: PlannerTimestamps = PlannerTimestamps {
    now_ms: NOW,
    leader_since_ms: 0,
};

/// The workers as `worker@agent`, followed by `!` if they retire.
fn words(workers: &BTreeMap<WorkerId, WorkerPlacement>) -> String {
    let word = |(id, place): (&WorkerId, &WorkerPlacement)| {
        format!(
            "{id}@{}{}",
            place.agent,
            if place.retiring_ms.is_some() { "!" } else { "" }
        )
    };
    workers.iter().map(word).collect::<Vec<_>>().join(" ")
}

fn next(config: &ReplicatedConfig, fleet: &FleetView, times: PlannerTimestamps) -> String {
    let mut config = config.clone();
    let Some(next) = next_plan(&config, fleet, times) else {
        return "same".into();
    };
    assert_eq!(next.version, config.plan.version + 1);
    config.plan = next;
    let text = words(&config.plan.workers);
    if let Some(again) = next_plan(&config, fleet, times) {
        panic!("{text} is not stable, then came {}", words(&again.workers));
    }
    text
}

/// `names` are agents: `-name` has been away for long, `~name` has just disconnected.
fn agents(names: &str) -> FleetView {
    let mut fleet = FleetView::new(0);
    for name in names.split_whitespace() {
        let id: NodeId = name.trim_start_matches(['-', '~']).parse().unwrap();
        let seen = if name.starts_with('-') {
            NOW - AGENT_LOST_TIMEOUT_MS
        } else {
            NOW - 1
        };
        fleet.connect(&id, seen);
        fleet.handle_report(&id, empty_report(), seen);
        // The echo model needs no CUDA, but it is placed on a GPU only once the agent has checked.
        let inventory = CudaInventory::unusable("no driver".into());
        fleet.agents.get_mut(&id).unwrap().cards = Some(inventory);
        if name.starts_with(['-', '~']) {
            fleet.disconnect(&id);
        }
    }
    fleet
}

fn check(wanted: &str, current: &str, names: &str, expected: &str) {
    let text = next(&config(wanted, current), &agents(names), TIMES);
    assert_eq!(text, expected, "{wanted} | {current} | {names}");
}

/// Like `check`, with agents that also report the state of their workers.
fn check_said(wanted: &str, current: &str, said: &str, expected: &str) {
    let text = next(&config(wanted, current), &fleet(said, NOW), TIMES);
    assert_eq!(text, expected, "{wanted} | {current} | {said}");
}

#[test]
fn missing_replicas_go_to_distinct_agents_with_the_fewest_workers() {
    check("m 1", "", "a1 a2", "m.0@a1");
    check("m 2", "", "a1 a2", "m.0@a1 m.1@a2");
    check("m 3", "", "a1 a2", "m.0@a1 m.1@a2 m.2@a1");
    check("m 1, n 1", "m.0@a1", "a1 a2", "m.0@a1 n.0@a2");
    check("m 2", "", "", "same");
    check("m 2", "", "~a1", "same");
    check("m 2", "m.1@a1", "a1 a2", "m.0@a2 m.1@a1");
}

#[test]
fn a_thousand_replicas_get_an_agent_each() {
    let names: String = (0..1000).map(|number| format!("a{number:03} ")).collect();
    let text = next(&config("m 1000", ""), &agents(&names), TIMES);
    let expected = (0..1000).map(|number| format!("m.{number}@a{number:03}"));
    assert_eq!(
        BTreeSet::from_iter(text.split(' ').map(String::from)),
        expected.collect()
    );
}

#[test]
fn an_explanation_names_only_the_first_of_many_agents() {
    let names: String = (0..20).map(|number| format!("a{number:02} ")).collect();
    let config = config("m 1", "");
    let fleet = agents(&names);
    let mut deployment = config.deployments.values().next().unwrap().clone();
    deployment.constraints.gpus = 9;
    let why = blocked_reason(&config, &fleet, &deployment).unwrap();
    assert!(
        why.ends_with("a15: has 0 free GPUs of 9 needed; and 4 more"),
        "{why}"
    );
}

#[test]
fn a_name_must_leave_room_for_the_numbers_of_its_workers() {
    let fits = |length: usize| can_name_workers(&DeploymentId::new(&"m".repeat(length)).unwrap());
    assert_eq!((fits(96), fits(97)), (true, false));
}

#[test]
fn workers_that_are_right_stay() {
    check("m 2", "m.0@a1 m.1@a2", "a1 a2", "same");
    check("m 2", "m.0@a1 m.1@a2", "a1 a2 a0 a3", "same");
    check("m 2", "m.0@a1 m.1@a2", "a1 ~a2 a3", "same");
    check("m 2", "m.0@a1 m.1@a1", "a1", "same");
}

#[test]
fn surplus_workers_retire_from_the_highest_number() {
    check("m 1", "m.0@a1 m.1@a2", "a1 a2", "m.0@a1 m.1@a2!");
    check(
        "m 2",
        "m.0@a1 m.1@a1 m.2@a2",
        "a1 a2",
        "m.0@a1 m.1@a1! m.2@a2",
    );
    let eleven: Vec<_> = (0..11).map(|i| format!("m.{i}@a1")).collect();
    // Ids are sorted as text, so m.10 comes before m.2.
    let expected = "m.0@a1 m.1@a1 m.10@a1! m.2@a1 m.3@a1 m.4@a1 m.5@a1 m.6@a1 m.7@a1 m.8@a1 m.9@a1";
    check("m 10", &eleven.join(" "), "a1", expected);
    check("m 0", "m.0@a1", "a1", "m.0@a1!");
    check("", "m.0@a1", "a1", "m.0@a1!");
}

#[test]
fn a_retired_worker_ends_when_it_is_idle_and_every_controller_knows() {
    let at = |age_ms: u64, said: &str| {
        let mut config = config("m 1", "m.0@a1 m.1@a2!");
        config.plan.workers.get_mut("m.1").unwrap().retiring_ms = Some(NOW - age_ms);
        let mut fleet = fleet(said, NOW);
        // A worker that has not reported its work is awaited.
        let work = &mut fleet.agents.get_mut("a2").unwrap().work;
        work.insert("m.1".parse().unwrap(), Default::default());
        next(&config, &fleet, TIMES)
    };
    let idle = "a1 m.0 ready 0 0 0\na2 m.1 ready 0 0 0";
    let busy = "a1 m.0 ready 0 0 0\na2 m.1 ready 1 0 0";
    assert_eq!(at(MIN_WORKER_RETIRING_TIME_MS - 1, idle), "same");
    assert_eq!(at(MIN_WORKER_RETIRING_TIME_MS, idle), "m.0@a1");
    assert_eq!(at(WORKER_RETIRING_TIMEOUT_MS - 1, busy), "same");
    assert_eq!(at(WORKER_RETIRING_TIMEOUT_MS, busy), "m.0@a1");
    assert_eq!(
        at(
            MIN_WORKER_RETIRING_TIME_MS,
            "a1 m.0 ready 0 0 0\na2 m.1 ready 0 0 1"
        ),
        "same",
        "a job of ours"
    );
}

#[test]
fn times_from_a_clock_that_was_ahead_delay_nothing() {
    const AHEAD: u64 = 1_000 * NOW;
    let mut config = config("m 1", "m.0@a1 m.1@a2!");
    config.plan.workers.get_mut("m.1").unwrap().retiring_ms = Some(AHEAD);
    let mut fleet = fleet("a1 m.0 ready 0 0 0\na2 m.1 ready 0 0 0", AHEAD);
    let corrected = next_plan(&config, &fleet, TIMES).unwrap();
    assert_eq!(corrected.workers["m.1"].retiring_ms, Some(NOW));

    let agent = "a1".parse().unwrap();
    fleet.disconnect(&agent);
    fleet.clamp_timestamps(NOW - AGENT_LOST_TIMEOUT_MS);
    assert!(is_agent_lost(&fleet, TIMES, &agent));
}

#[test]
fn a_lost_agent_loses_its_workers_only_if_another_can_take_them() {
    check("m 2", "m.0@a1 m.1@a2", "a1 -a2 a3", "m.0@a1 m.1@a3");
    check("m 2", "m.0@a1 m.1@a2", "a1 -a2", "m.0@a1 m.1@a1");
    check("m 2", "m.0@a1 m.1@a2", "-a1 -a2", "same");
    check("m 1", "m.0@never", "a1", "m.0@a1");
    check("m 1", "m.0@a1 m.1@a2!", "a1 -a2", "m.0@a1");
    check("m 1", "m.0@a1 m.1@a2!", "a1 ~a2", "same");
}

#[test]
fn no_agent_is_lost_while_the_leader_or_the_controller_is_new() {
    let times = PlannerTimestamps {
        now_ms: NOW,
        leader_since_ms: NOW - NEW_LEADER_GRACE_MS + 1,
    };
    assert_eq!(
        next(&config("m 1", "m.0@a2"), &agents("a1 -a2"), times),
        "same"
    );
    let mut fleet = agents("a1 -a2");
    fleet.since_ms = NOW - AGENT_LOST_TIMEOUT_MS + 1;
    assert_eq!(next(&config("m 1", "m.0@a2"), &fleet, TIMES), "same");
    assert_eq!(next(&config("m 1", "m.0@never"), &fleet, TIMES), "same");
}

#[test]
fn replicas_that_share_an_agent_spread_at_once_while_they_do_not_serve() {
    check("m 2", "m.0@a1 m.1@a1", "a1 a2", "m.0@a1 m.1@a2");
    check(
        "m 3",
        "m.0@a1 m.1@a1 m.2@a1",
        "a1 a2 a3",
        "m.0@a1 m.1@a3 m.2@a2",
    );
    check("m 3", "m.0@a1 m.1@a1 m.2@a2", "a1 a2", "same");
}

#[test]
fn replicas_that_share_an_agent_get_a_replacement_before_one_of_them_retires() {
    let said =
        |third: &str| format!("a1 m.0 ready 1 0 0\na1 m.1 ready 1 0 0\na2 m.2 {third} 0 0 0");
    let before = "a1 m.0 ready 1 0 0\na1 m.1 ready 1 0 0\na2 n.0 ready 0 0 0";
    check_said("m 2", "m.0@a1 m.1@a1", before, "m.0@a1 m.1@a1 m.2@a2");
    check_said("m 2", "m.0@a1 m.1@a1 m.2@a2", &said("loading"), "same");
    check_said(
        "m 2",
        "m.0@a1 m.1@a1 m.2@a2",
        &said("ready"),
        "m.0@a1 m.1@a1! m.2@a2",
    );
}

#[test]
fn a_new_revision_is_ready_before_the_old_one_retires() {
    // `-9` after a worker's place means that it has an outdated revision.
    let said = |new: &str| format!("a1 m.0 ready 1 0 0 x\na2 m.1 {new} 0 0 0");
    check_said(
        "m 1",
        "m.0@a1-9",
        "a1 m.0 ready 1 0 0 x\na2 n.0 ready 0 0 0",
        "m.0@a1 m.1@a2",
    );
    check_said("m 1", "m.0@a1-9 m.1@a2", &said("loading"), "same");
    check_said("m 1", "m.0@a1-9 m.1@a2", &said("ready"), "m.0@a1! m.1@a2");
    let both = "a1 m.0 ready 0 0 0 x\na2 m.1 ready 0 0 0 x\na1 m.2 ready 0 0 0";
    let old = "a1 m.0 ready 0 0 0 x\na2 m.1 ready 0 0 0 x";
    check_said("m 2", "m.0@a1-9 m.1@a2-9", old, "m.0@a1 m.1@a2 m.2@a1");
    check_said(
        "m 2",
        "m.0@a1-9 m.1@a2-9 m.2@a1",
        both,
        "m.0@a1! m.1@a2 m.2@a1 m.3@a2",
    );
    check_said(
        "m 1",
        "m.0@a1-9",
        "a1 m.0 backoff 0 0 0 x",
        "m.0@a1! m.1@a1",
    );
}

#[test]
fn without_room_for_both_the_old_worker_goes_first() {
    let mut config = config("m 1", "m.0@a1-9");
    config.deployments.get_mut("m").unwrap().constraints.gpus = 1;
    let mut fleet = fleet("a1 m.0 ready 0 0 0 x", NOW);
    fleet
        .agents
        .get_mut("a1")
        .unwrap()
        .report
        .as_mut()
        .map(std::sync::Arc::make_mut)
        .unwrap()
        .gpus = 1;
    assert_eq!(next(&config, &fleet, TIMES), "m.0@a1!");
}

#[test]
fn a_draining_agent_keeps_its_workers_until_others_replace_them() {
    let drained = |current: &str, said: &str, age_ms: u64| {
        let mut config = config("m 1", current);
        config.cordon_states.insert(
            "a1".parse().unwrap(),
            Standing::Draining { within_ms: 5_000 },
        );
        config
            .plan
            .workers
            .values_mut()
            .filter_map(|p| p.retiring_ms.as_mut())
            .for_each(|ms| *ms = NOW - age_ms);
        next(&config, &fleet(said, NOW), TIMES)
    };
    let alone = "a1 m.0 ready 1 0 0";
    assert_eq!(drained("m.0@a1", alone, 0), "same", "no agent can take it");
    let said = |new: &str| format!("{alone}\na2 m.1 {new} 0 0 0");
    assert_eq!(
        drained("m.0@a1", &format!("{alone}\na2 n.0 ready 0 0 0"), 0),
        "m.0@a1 m.1@a2"
    );
    assert_eq!(drained("m.0@a1 m.1@a2", &said("loading"), 0), "same");
    assert_eq!(
        drained("m.0@a1 m.1@a2", &said("ready"), 0),
        "m.0@a1! m.1@a2"
    );
    assert_eq!(
        drained("m.0@a1! m.1@a2", &said("ready"), 4_999),
        "same",
        "it finishes its job"
    );
    assert_eq!(
        drained("m.0@a1! m.1@a2", &said("ready"), 5_000),
        "m.1@a2",
        "its job moves"
    );
}

#[test]
fn constraints_are_kept_and_missing_workers_are_explained() {
    let mut fleet = agents("a1 a2");
    let report = |fleet: &mut FleetView, agent: &str, label: &str, gpus: u32, memory_bytes: u64| {
        let mut report = empty_report();
        report.gpus = gpus;
        report.memory_bytes = memory_bytes;
        report.labels.insert("rack".into(), label.into());
        fleet.handle_report(&agent.parse().unwrap(), report, NOW);
    };
    report(&mut fleet, "a1", "r1", 0, 4 << 30);
    report(&mut fleet, "a2", "r2", 2, 1 << 30);
    let check = |constrain: &dyn Fn(&mut izar_state::PlacementConstraints),
                 expected: &str,
                 unmet_part: &str| {
        let mut config = config("m 2", "");
        constrain(&mut config.deployments.get_mut("m").unwrap().constraints);
        assert_eq!(next(&config, &fleet, TIMES), expected);
        if let Some(plan) = next_plan(&config, &fleet, TIMES) {
            config.plan = plan;
        }
        let unmet = unplaced_reason(&config, &fleet, &config.deployments["m"]).unwrap_or_default();
        assert!(
            unmet.contains(unmet_part) && unmet.is_empty() == unmet_part.is_empty(),
            "{unmet}"
        );
    };
    check(&|_| {}, "m.0@a1 m.1@a2", "");
    check(&|c| c.gpus = 1, "m.0@a2 m.1@a2", "");
    check(
        &|c| c.gpus = 2,
        "m.0@a2",
        "1 without a place: a1: has 0 free GPUs of 2 needed; a2: has 0 free GPUs",
    );
    check(
        &|c| drop(c.labels.insert("rack".into(), "r2".into())),
        "m.0@a2 m.1@a2",
        "",
    );
    check(
        &|c| drop(c.labels.insert("rack".into(), "r9".into())),
        "same",
        "a1: has no label rack=r9",
    );
    check(
        &|c| c.memory_bytes = 3 << 30,
        "m.0@a1",
        "a2: has 921 MiB of free memory of 3072 MiB needed",
    );
    check(
        &|c| {
            c.apart = true;
            c.gpus = 1;
        },
        "m.0@a2",
        "a2: has one already",
    );
}

#[test]
fn a_cordoned_agent_keeps_its_workers_and_gets_no_new_ones() {
    let mut config = config("m 2", "m.0@a1");
    config
        .cordon_states
        .insert("a1".parse().unwrap(), Standing::Cordoned);
    assert_eq!(next(&config, &agents("a1 a2"), TIMES), "m.0@a1 m.1@a2");
    assert_eq!(next(&config, &agents("a1"), TIMES), "same");
    let unmet = unplaced_reason(&config, &agents("a1"), &config.deployments["m"]).unwrap();
    assert_eq!(unmet, "1 without a place: a1: is cordoned");
}

#[test]
fn an_agent_has_a_limit_of_workers() {
    let text = next(&config("m 100", ""), &agents("a1"), TIMES);
    assert_eq!(text.split(' ').count(), MAX_WORKERS_PER_AGENT);
}

/// Whatever is wanted and whatever happens meanwhile, there are always as many ready workers as
/// wanted, or as there were before.
#[test]
fn a_change_never_leaves_fewer_ready_workers() {
    let mut random = 7u64;
    let mut draw = move |below: u64| {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % below
    };
    for _ in 0..200 {
        let mut config = config("m 3", "");
        let mut fleet = agents("a1 a2 a3");
        let mut now_ms = NOW;
        let mut begun = false;
        for step in 0..60 {
            now_ms += 500;
            if begun && step % 20 == 10 {
                let deployment = config.deployments.get_mut("m").unwrap();
                match draw(3) {
                    0 => deployment.revision = Hash([draw(5) as u8 + 1; 32]),
                    1 => deployment.engine.max_batch = draw(8) as u32 + 1,
                    _ => {
                        let agent = format!("a{}", draw(3) + 1).parse().unwrap();
                        config.cordon_states.clear();
                        config
                            .cordon_states
                            .insert(agent, Standing::Draining { within_ms: 2_000 });
                    }
                }
            }
            if let Some(plan) = next_plan(
                &config,
                &fleet,
                PlannerTimestamps {
                    now_ms,
                    leader_since_ms: 0,
                },
            ) {
                config.plan = plan;
            }
            // Workers become ready at random times, and end when they are no longer in the plan.
            for agent in ["a1", "a2", "a3"] {
                let id: NodeId = agent.parse().unwrap();
                let mut report = empty_report();
                for (worker, place) in config
                    .plan
                    .workers
                    .iter()
                    .filter(|(_, place)| place.agent == id)
                {
                    let was = fleet.agents[&id]
                        .workers()
                        .iter()
                        .find(|w| w.worker == *worker && w.revision == place.revision);
                    let ready =
                        was.is_some_and(|was| was.state == WorkerState::Ready) || draw(3) == 0;
                    let said = format!(
                        "{agent} {worker} {} 0 0 0",
                        if ready { "ready" } else { "loading" }
                    );
                    let mut one =
                        super::tests::fleet(&said, now_ms).agents[&id].workers()[0].clone();
                    one.revision = place.revision;
                    report.workers.push(one);
                }
                fleet.handle_report(&id, report, now_ms);
            }
            let serving = config.plan.workers.iter().filter(|(id, place)| {
                place.retiring_ms.is_none()
                    && fleet
                        .agents
                        .get(&place.agent)
                        .is_some_and(|view| is_ready(view, id))
            });
            let serving = serving.count();
            assert!(!begun || serving >= 3, "{}", words(&config.plan.workers));
            begun |= serving >= 3;
        }
    }
}

#[test]
fn a_worker_on_an_unhealthy_gpu_is_replaced_if_there_is_room() {
    check_said(
        "m 2",
        "m.0@a1 m.1@a2",
        "a1 m.0 fenced 0 0 0\na2 m.1 ready 0 0 0",
        "m.0@a1! m.1@a2 m.2@a1",
    );
    let mut fleet = fleet("a1 m.0 fenced 0 0 0\na2 m.1 ready 0 0 0", NOW);
    let fault = |fleet: &mut FleetView, agent: &str, fault: &str| {
        fleet
            .agents
            .get_mut(agent)
            .unwrap()
            .report
            .as_mut()
            .map(std::sync::Arc::make_mut)
            .unwrap()
            .health
            .fault = fault.into();
    };
    fault(&mut fleet, "a1", "1 GPUs of 2 that are expected");
    assert_eq!(
        next(&config("m 2", "m.0@a1 m.1@a2"), &fleet, TIMES),
        "m.0@a1! m.1@a2 m.2@a2"
    );
    fault(&mut fleet, "a2", "it hangs");
    let config = config("m 2", "m.0@a1 m.1@a2");
    assert_eq!(next(&config, &fleet, TIMES), "same");
    let unmet = unplaced_reason(&config, &fleet, &config.deployments["m"]).unwrap();
    assert!(
        unmet.contains(
            "a1: is unhealthy (1 GPUs of 2 that are expected); a2: is unhealthy (it hangs)"
        ),
        "{unmet}"
    );
}

#[test]
fn a_worker_is_replaced_if_its_gpu_made_it_fail_and_not_for_other_failures() {
    let says = |state: &str| format!("a1 m.0 {state} 0 0 0\na2 m.1 ready 0 0 0");
    check_said(
        "m 2",
        "m.0@a1 m.1@a2",
        &says("backoff!"),
        "m.0@a1! m.1@a2 m.2@a1",
    );
    for state in ["backoff", "fetching!", "loading!", "ready"] {
        check_said("m 2", "m.0@a1 m.1@a2", &says(state), "same");
    }
    // Its replacement stays.
    let later = "a1 m.0 backoff! 0 0 0\na2 m.1 ready 0 0 0\na3 m.2 loading 0 0 0";
    check_said("m 2", "m.0@a1! m.1@a2 m.2@a3", later, "m.1@a2 m.2@a3");
}

#[test]
fn a_split_model_goes_where_its_gpus_are_healthy_and_share_nvlink() {
    use izar_common::health::gpu::{GpuState, UnhealthyGpuPolicy};
    let mut fleet = agents("a1 a2 a3");
    let mut config = config("m 1", "");
    let engine = &mut config.deployments.get_mut("m").unwrap().engine;
    engine.device = ComputeDevice::Cuda(0);
    engine.split = 2;
    for (agent, is_linked, second) in [
        ("a1", false, GpuState::Healthy),
        ("a2", true, GpuState::Cordoned),
        ("a3", true, GpuState::Healthy),
    ] {
        let mut report = empty_report();
        report.health.mode = UnhealthyGpuPolicy::Advise;
        report.health.gpus = vec![gpu("gpu-1", GpuState::Healthy), gpu("gpu-2", second)];
        for (index, gpu) in (0..).zip(&mut report.health.gpus) {
            gpu.index = index;
            gpu.cuda = Some(index as u16);
            gpu.nvlink.extend(is_linked.then_some(1 - index));
        }
        fleet.handle_report(&agent.parse().unwrap(), report, NOW);
    }
    assert_eq!(next(&config, &fleet, TIMES), "m.0@a3");
}

#[test]
fn a_cordoned_gpu_gets_no_worker_and_does_not_count_as_free() {
    use izar_common::health::gpu::{GpuState, UnhealthyGpuPolicy};
    let mut fleet = agents("a1");
    let mut report = empty_report();
    report.gpus = 2;
    report.memory_bytes = 1 << 40;
    report.health.gpus = vec![
        gpu("gpu-1", GpuState::Cordoned),
        gpu("gpu-2", GpuState::Healthy),
    ];
    report.health.gpus[1].cuda = Some(1);
    let mut check = |mode, change: &dyn Fn(&mut Deployment), expected: &str| {
        report.health.mode = mode;
        fleet.handle_report(&"a1".parse().unwrap(), report.clone(), NOW);
        let mut config = config("m 1", "");
        change(config.deployments.get_mut("m").unwrap());
        assert_eq!(next(&config, &fleet, TIMES), expected);
    };
    check(
        UnhealthyGpuPolicy::Advise,
        &|m| m.engine.device = ComputeDevice::Cuda(0),
        "same",
    );
    check(
        UnhealthyGpuPolicy::Advise,
        &|m| m.engine.device = ComputeDevice::Cuda(1),
        "m.0@a1",
    );
    check(
        UnhealthyGpuPolicy::Observe,
        &|m| m.engine.device = ComputeDevice::Cuda(0),
        "m.0@a1",
    );
    check(
        UnhealthyGpuPolicy::Advise,
        &|m| m.constraints.gpus = 2,
        "same",
    );
    check(
        UnhealthyGpuPolicy::Advise,
        &|m| m.constraints.gpus = 1,
        "m.0@a1",
    );
}

#[test]
fn an_agent_whose_gpus_are_repaired_counts_as_drained_and_only_as_long() {
    use izar_common::health::gpu::GpuRepairAction;
    use izar_state::deployments::repairs::OpenGpuRepair;
    let both = "a1 m.0 ready 0 0 0\na2 n.0 ready 0 0 0";
    let mut config = config("m 1, n 1", "m.0@a1 n.0@a2");
    let repair = OpenGpuRepair {
        id: 9,
        agent: "a1".parse().unwrap(),
        action: GpuRepairAction::Reset,
        gpus: vec![],
        ordered_ms: NOW,
    };
    config.repairs.insert(9, repair);
    assert_eq!(
        next(&config, &fleet(both, NOW), TIMES),
        "m.0@a1 m.1@a2 n.0@a2"
    );
    config.repairs.clear();
    assert_eq!(next(&config, &fleet(both, NOW), TIMES), "same");
    // What an operator has set takes precedence.
    config
        .cordon_states
        .insert("a1".parse().unwrap(), Standing::Draining { within_ms: 7 });
    assert_eq!(
        config.cordon_state(&"a1".parse().unwrap()),
        Some(Standing::Draining { within_ms: 7 })
    );
}

#[test]
fn an_agent_can_be_emptied_if_all_that_serves_there_has_room_elsewhere() {
    let check = |said: &str, change: &dyn Fn(&mut ReplicatedConfig), expected: bool| {
        let mut config = config("m 2, n 1", "m.0@a1 m.1@a2 n.0@a1");
        change(&mut config);
        assert_eq!(
            can_drain_agent(&config, &fleet(said, NOW), &"a1".parse().unwrap()),
            expected,
            "{said}"
        );
    };
    let serve = "a1 m.0 ready 0 0 0\na1 n.0 ready 0 0 0\na2 m.1 ready 0 0 0";
    let apart = |config: &mut ReplicatedConfig| {
        config.deployments.get_mut("m").unwrap().constraints.apart = true
    };
    check(serve, &|_| (), true);
    check(serve, &apart, false);
    check(&format!("{serve}\na3 x.0 ready 0 0 0"), &apart, true);
    check(
        "a1 m.0 fenced 0 0 0\na1 n.0 loading 0 0 0\na2 m.1 ready 0 0 0",
        &apart,
        true,
    );
    check("a1 m.0 ready 0 0 0", &|_| (), false);
    let cordoned = |config: &mut ReplicatedConfig| {
        _ = config
            .cordon_states
            .insert("a2".parse().unwrap(), Standing::Cordoned)
    };
    check(serve, &cordoned, false);
}
