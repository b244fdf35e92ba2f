//! When workers are taken out, return and restart.

use izar_common::wire::work::WorkerWork;

use super::*;
use crate::fixture::{config, fleet};

const FAST: Option<Duration> = Some(Duration::from_millis(100));
const SLOW: Option<Duration> = Some(Duration::from_millis(1_000));

fn id(name: &str) -> WorkerId {
    name.parse().unwrap()
}

/// Sets the work of `m.0`.
fn report_work(
    fleet: &mut FleetView,
    baseline: Option<Duration>,
    requests: u32,
    reading_tokens: u64,
) {
    let work = WorkerWork {
        requests,
        reading_tokens,
        baseline_probe_us: baseline.map(|time| time.as_micros() as u64),
        ..WorkerWork::default()
    };
    let view = fleet.agents.values_mut().next().unwrap();
    view.work.entry(id("m.0")).or_default().update(work, 0);
}

fn site() -> (OutlierDetector, FleetView, ReplicatedConfig) {
    let mut fleet = fleet("a1 m.0 ready 0 0 0\na2 m.1 ready 0 0 0", 0);
    report_work(&mut fleet, FAST, 0, 0);
    (
        OutlierDetector::default(),
        fleet,
        config("m 2", "m.0@a1 m.1@a2"),
    )
}

#[test]
fn only_frequent_failures_of_good_requests_take_a_worker_out() {
    let (mut outliers, _, config) = site();
    let mut is_out = |worker, failed: &[WorkerId]| {
        !outliers
            .record_finished(&config, &id(worker), failed, 0)
            .is_empty()
    };
    for _ in 0..100 {
        assert!(!is_out("m.1", &[id("m.0"), id("m.1")]), "all fail it");
        assert!(!is_out("m.1", &[id("m.0")]), "it fails one in six");
        (0..5).for_each(|_| assert!(!is_out("m.0", &[])));
    }
    assert_eq!(
        [(); 3].map(|()| is_out("m.1", &[id("m.0")])),
        [false, false, true]
    );
}

#[test]
fn a_slow_worker_restarts_with_back_off_and_returns_once_it_is_fast() {
    let (mut outliers, mut fleet, config) = site();
    outliers.eject_slow(&config, &id("m.0"), "why", 0);
    let mut restarts = Vec::new();
    for second in 0..340 {
        let now_ms = second * 1_000;
        outliers.record_finished(&config, &id("m.1"), &[], now_ms);
        for action in outliers.due_actions(&fleet, &config, now_ms) {
            let own = if second < 300 { SLOW } else { FAST };
            match action {
                OutlierAction::Restart(..) => restarts.push(second),
                OutlierAction::Probe { worker, .. } => {
                    assert_eq!(
                        outliers.record_probe(&worker, own, FAST, now_ms),
                        own == FAST
                    )
                }
            }
        }
    }
    assert_eq!(restarts, [6, 66, 186]);
    outliers.mark_ejected(&mut fleet);
    assert!(
        fleet
            .agents
            .values()
            .all(|view| view.slow_workers.is_empty())
    );
}

#[test]
fn a_slow_worker_is_restarted_only_once_empty_and_if_it_was_faster_itself() {
    for (baseline, requests, restarts) in [
        (FAST, 0, true),
        (FAST, 1, false),
        (SLOW, 0, false),
        (None, 0, false),
    ] {
        let (mut outliers, mut fleet, config) = site();
        report_work(&mut fleet, baseline, requests, 0);
        outliers.eject_slow(&config, &id("m.0"), "why", 0);
        assert_eq!(outliers.due_actions(&fleet, &config, 5_000).len(), 1);
        assert!(!outliers.record_probe(&id("m.0"), SLOW, FAST, 6_000));
        report_work(&mut fleet, baseline, 0, 0);
        let actions = outliers.due_actions(&fleet, &config, 7_000);
        assert_eq!(
            matches!(actions[..], [OutlierAction::Restart(..)]),
            restarts,
            "{baseline:?} {requests}"
        );
    }
}

#[test]
fn a_probe_behind_a_long_prompt_takes_nobody_out() {
    let (mut outliers, mut fleet, config) = site();
    outliers.record_late(&config, &id("m.0"), 0);
    assert_eq!(outliers.due_actions(&fleet, &config, 0).len(), 1);
    report_work(&mut fleet, FAST, 1, 100_000);
    assert_eq!(outliers.due_actions(&fleet, &config, 500), []);
    outliers.record_probe(&id("m.0"), None, FAST, 30_000);
    outliers.mark_ejected(&mut fleet);
    assert!(
        fleet
            .agents
            .values()
            .all(|view| view.slow_workers.is_empty())
    );

    outliers.record_late(&config, &id("m.0"), 31_000);
    assert_eq!(outliers.due_actions(&fleet, &config, 31_000), []);
}

#[test]
fn broken_workers_restart_one_at_a_time() {
    let (mut outliers, _, config) = site();
    let mut fleet = fleet("a1 m.0 backoff 0 0 0\na1 m.1 backoff 0 0 0", 0);
    fleet.agents.values_mut().next().unwrap().broken_workers = vec![id("m.0"), id("m.1")];
    assert_eq!(outliers.due_actions(&fleet, &config, 0).len(), 1);
    assert_eq!(outliers.due_actions(&fleet, &config, 500), []);

    for (state, orders) in [
        (WorkerState::Backoff, 0),
        (WorkerState::Loading, 0),
        (WorkerState::Ready, 1),
    ] {
        let view = fleet.agents.values_mut().next().unwrap();
        view.broken_workers = vec![id("m.1")];
        let first = &mut std::sync::Arc::make_mut(view.report.as_mut().unwrap()).workers[0];
        first.state = state;
        first.restarts = 1;
        first.numerics = None;
        assert_eq!(outliers.due_actions(&fleet, &config, 60_000).len(), orders);
    }
}

#[test]
fn two_workers_that_fail_the_same_requests_are_both_taken_out() {
    let mut outliers = OutlierDetector::default();
    let config = config("m 3", "m.0@a1 m.1@a2 m.2@a3");
    let failed = [id("m.0"), id("m.1")];
    let taken_out = [(); 6].map(|()| {
        outliers
            .record_finished(&config, &id("m.2"), &failed, 0)
            .len()
    });
    assert_eq!(taken_out, [0, 0, 0, 0, 0, 2]);
}

#[test]
fn a_restart_by_another_controller_is_not_repeated() {
    let (mut outliers, mut fleet, config) = site();
    outliers.eject_slow(&config, &id("m.0"), "why", 0);
    assert_eq!(outliers.due_actions(&fleet, &config, 5_000).len(), 1);
    assert!(!outliers.record_probe(&id("m.0"), SLOW, FAST, 6_000));

    let view = fleet.agents.values_mut().next().unwrap();
    std::sync::Arc::make_mut(view.report.as_mut().unwrap()).workers[0].restarts = 1;
    assert_eq!(outliers.due_actions(&fleet, &config, 7_000), []);
}

#[test]
fn a_late_worker_is_taken_out_only_if_its_probe_is_slow_too() {
    let (mut outliers, mut fleet, config) = site();
    for own in [FAST, SLOW] {
        outliers.record_late(&config, &id("m.0"), 0);
        assert!(matches!(
            outliers.due_actions(&fleet, &config, 0)[..],
            [OutlierAction::Probe { .. }]
        ));
        outliers.record_probe(&id("m.0"), own, FAST, 0);
        outliers.mark_ejected(&mut fleet);
        assert_eq!(
            fleet
                .agents
                .values()
                .any(|view| view.is_ejected(&id("m.0"))),
            own == SLOW
        );
    }
}
