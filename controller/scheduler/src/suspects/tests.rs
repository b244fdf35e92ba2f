//! Where suspects run, and when they are refused.

use izar_common::id::Hash;
use izar_common::wire::Extensible;
use izar_common::wire::faults::{CRASH_SUSPICION_WINDOW_MS, WorkerFaultReport};

use super::*;
use crate::fixture::{config, crash, fleet};
use crate::fleet::FleetView;
use crate::prefix_cache::PrefixCacheIndex;
use crate::routing::{self, JobRoutingRequirements};

const TWO: &str = "a1 m.0 ready 0 0 0\na1 m.1 ready 0 0 0";

fn request(work: u64) -> RequestRetryFingerprint {
    RequestRetryFingerprint { work, body: None }
}

fn a1() -> NodeId {
    "a1".parse().unwrap()
}

fn place(fleet: &FleetView, work: u64) -> Result<String, RoutingError> {
    let deployment = "m".parse().unwrap();
    let request = request(work);
    let required = JobRoutingRequirements {
        fingerprint: Some(&request),
        ..JobRoutingRequirements::any(&deployment, Hash([1; 32]), 0)
    };
    let config = config("m 2", "m.0@a1 m.1@a1 m.2@a1");
    routing::choose_worker(fleet, &PrefixCacheIndex::default(), &config, &required)
        .map(|it| it.worker.to_string())
}

#[test]
fn a_suspect_waits_for_the_crashed_replica_and_spares_the_other() {
    let mut fleet = fleet(TWO, 0);
    let mut crash = crash(1, &[(7, CrashSuspicionLevel::None)]);
    fleet.record_crash(&a1(), crash.clone());
    assert!(matches!(
        place(&fleet, 7),
        Err(RoutingError::NoSpareReplica {
            is_replica_expected: true,
            ..
        })
    ));
    assert!(place(&fleet, 8).is_ok());

    crash.is_awaited = false;
    let faults = WorkerFaultReport {
        last: 1,
        crashes: vec![Extensible(crash)],
        broken: Vec::new(),
    };
    fleet.handle_faults(&a1(), faults);
    assert_eq!(place(&fleet, 7).unwrap(), "m.0");
}

#[test]
fn a_running_answer_goes_on_at_the_spared_replica_if_another_suspect_is_likelier() {
    let deployment = "m".parse().unwrap();
    let place_answer = |workers: &str, other_outputs: u32| {
        let mut fleet = fleet(workers, 0);
        let none = CrashSuspicionLevel::None;
        let mut crash = crash(1, &[(7, none), (8, none)]);
        crash.suspects[0].outputs = 500;
        crash.suspects[1].outputs = other_outputs;
        fleet.record_crash(&a1(), crash);
        let required = JobRoutingRequirements {
            fingerprint: Some(&request(7)),
            has_output: true,
            ..JobRoutingRequirements::any(&deployment, Hash([1; 32]), 0)
        };
        let config = config("m 2", "m.0@a1 m.1@a1");
        match routing::choose_worker(&fleet, &PrefixCacheIndex::default(), &config, &required) {
            Ok(chosen) => chosen.worker.to_string(),
            Err(RoutingError::NoSpareReplica {
                is_replica_expected,
                ..
            }) => format!("waits for the load: {is_replica_expected}"),
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(place_answer(TWO, 0), "m.1");
    assert_eq!(place_answer(TWO, 500), "waits for the load: false");
    let only = "a1 m.0 loading 0 0 0";
    assert_eq!(place_answer(only, 0), "waits for the load: true");
}

#[test]
fn the_third_crash_refuses_the_culprit_and_clears_its_neighbours() {
    let mut fleet = fleet(TWO, 0);
    for (number, suspicion) in [
        (1, CrashSuspicionLevel::None),
        (2, CrashSuspicionLevel::Bystander),
    ] {
        fleet.record_crash(&a1(), crash(number, &[(7, suspicion), (8, suspicion)]));
    }
    assert_eq!(
        fleet.suspects.evaluate(&request(8)),
        Ok(CrashSuspicionLevel::LastChance)
    );
    assert!(fleet.suspects.refused_keys().is_empty());

    fleet.record_crash(
        &a1(),
        crash(
            3,
            &[
                (7, CrashSuspicionLevel::LastChance),
                (8, CrashSuspicionLevel::None),
            ],
        ),
    );
    assert_eq!(place(&fleet, 7), Err(RoutingError::CrashesWorkers));
    assert_eq!(
        fleet.suspects.evaluate(&request(8)),
        Ok(CrashSuspicionLevel::None)
    );
    assert_eq!(fleet.suspects.refused_keys().len(), 1);

    fleet.forget_lost_crashes(CRASH_SUSPICION_WINDOW_MS + 1);
    assert_eq!(
        fleet.suspects.evaluate(&request(7)),
        Ok(CrashSuspicionLevel::None)
    );
}

#[test]
fn a_crash_counts_once_in_whatever_order_jobs_and_reports_tell_of_it() {
    let mut fleet = fleet(TWO, 0);
    let crash = crash(1, &[(7, CrashSuspicionLevel::None)]);
    fleet.record_crash(&a1(), crash.clone());
    fleet.record_crash(&a1(), crash.clone());
    fleet.handle_faults(&a1(), WorkerFaultReport::default());
    assert_eq!(
        fleet.suspects.evaluate(&request(7)),
        Ok(CrashSuspicionLevel::Likely)
    );

    let withdrawn = WorkerFaultReport {
        last: 1,
        ..WorkerFaultReport::default()
    };
    fleet.handle_faults(&a1(), withdrawn);
    fleet.record_crash(&a1(), crash);
    assert_eq!(
        fleet.suspects.evaluate(&request(7)),
        Ok(CrashSuspicionLevel::None)
    );
}

#[test]
fn a_suspect_keeps_its_worker_when_the_crashed_one_returns() {
    for (work, is_awaited) in [(7, true), (7, false), (8, true), (8, false)] {
        let mut fleet = fleet(&format!("{TWO}\na1 m.2 ready 0 0 0"), 0);
        let crash = crash(1, &[(work, CrashSuspicionLevel::None)]);
        fleet.record_crash(
            &a1(),
            WorkerCrash {
                is_awaited,
                ..crash
            },
        );
        assert_eq!(place(&fleet, work).unwrap(), "m.2");
    }
}

#[test]
fn the_last_replica_is_spared_while_the_other_fails_its_probes() {
    let mut fleet = fleet("a1 m.0 backoff 0 0 0\na1 m.1 ready 0 0 0", 0);
    let mut crash = crash(1, &[(7, CrashSuspicionLevel::None)]);
    crash.is_awaited = false;
    fleet.record_crash(&a1(), crash);
    assert!(matches!(
        place(&fleet, 7),
        Err(RoutingError::NoSpareReplica { .. })
    ));
}

#[test]
fn the_last_chance_is_on_the_model_of_the_first_crash() {
    let mut fleet = fleet(TWO, 0);
    for (number, suspicion) in [
        (1, CrashSuspicionLevel::None),
        (2, CrashSuspicionLevel::Likely),
    ] {
        assert!(place(&fleet, 7).is_ok());
        let mut crash = crash(number, &[(7, suspicion)]);
        crash.deployment = "n".parse().unwrap();
        crash.worker = "n.0".parse().unwrap();
        fleet.record_crash(&a1(), crash);
    }
    assert!(matches!(
        place(&fleet, 7),
        Err(RoutingError::NoSpareReplica { .. })
    ));
}

#[test]
fn a_suspect_waits_for_a_sole_replica_that_is_expected_back() {
    let mut fleet = fleet("a1 m.0 loading 0 0 0", 0);
    fleet.record_crash(&a1(), crash(1, &[(7, CrashSuspicionLevel::None)]));
    assert!(matches!(
        place(&fleet, 7),
        Err(RoutingError::NoSpareReplica {
            is_replica_expected: true,
            ..
        })
    ));
}
