//! Where suspects run, and when they are refused.

use izar_common::id::Hash;
use izar_common::wire::Tagged;
use izar_common::wire::faults::{CRASH_MEMORY_MS, Faults};

use super::*;
use crate::fixture::{config, crash, fleet};
use crate::fleet::Fleet;
use crate::prefixes::Prefixes;
use crate::routing::{self, Requirements};

const TWO: &str = "a1 m.0 ready 0 0 0\na1 m.1 ready 0 0 0";

fn request(work: u64) -> Fingerprint {
    Fingerprint { work, body: None }
}

fn a1() -> NodeId {
    "a1".parse().unwrap()
}

fn place(fleet: &Fleet, work: u64) -> Result<String, NoPlace> {
    let (deployment, request) = ("m".parse().unwrap(), request(work));
    let required = Requirements {
        request: Some(&request),
        ..Requirements::any(&deployment, Hash([1; 32]), 0)
    };
    let config = config("m 2", "m.0@a1 m.1@a1 m.2@a1");
    routing::place(fleet, &Prefixes::default(), &config, &required).map(|it| it.worker.to_string())
}

#[test]
fn a_suspect_waits_for_the_crashed_replica_and_spares_the_other() {
    let mut fleet = fleet(TWO, 0);
    let mut crash = crash(1, &[(7, Suspicion::None)]);
    fleet.crashed(&a1(), crash.clone());
    assert!(matches!(
        place(&fleet, 7),
        Err(NoPlace::Spared {
            is_awaited: true,
            ..
        })
    ));
    assert!(place(&fleet, 8).is_ok());

    crash.is_awaited = false;
    let faults = Faults {
        last: 1,
        crashes: vec![Tagged(crash)],
        broken: Vec::new(),
    };
    fleet.faults(&a1(), faults);
    assert_eq!(place(&fleet, 7).unwrap(), "m.0");
}

#[test]
fn the_third_crash_refuses_the_culprit_and_clears_its_neighbours() {
    let mut fleet = fleet(TWO, 0);
    for (number, suspicion) in [(1, Suspicion::None), (2, Suspicion::Bystander)] {
        fleet.crashed(&a1(), crash(number, &[(7, suspicion), (8, suspicion)]));
    }
    assert_eq!(fleet.suspects.judge(&request(8)), Ok(Suspicion::LastChance));
    assert!(fleet.suspects.refused().is_empty());

    fleet.crashed(
        &a1(),
        crash(3, &[(7, Suspicion::LastChance), (8, Suspicion::None)]),
    );
    assert_eq!(place(&fleet, 7), Err(NoPlace::CrashesWorkers));
    assert_eq!(fleet.suspects.judge(&request(8)), Ok(Suspicion::None));
    assert_eq!(fleet.suspects.refused().len(), 1);

    fleet.forget_lost_crashes(CRASH_MEMORY_MS + 1);
    assert_eq!(fleet.suspects.judge(&request(7)), Ok(Suspicion::None));
}

#[test]
fn a_crash_counts_once_in_whatever_order_jobs_and_reports_tell_of_it() {
    let mut fleet = fleet(TWO, 0);
    let crash = crash(1, &[(7, Suspicion::None)]);
    fleet.crashed(&a1(), crash.clone());
    fleet.crashed(&a1(), crash.clone());
    fleet.faults(&a1(), Faults::default());
    assert_eq!(fleet.suspects.judge(&request(7)), Ok(Suspicion::Likely));

    let withdrawn = Faults {
        last: 1,
        ..Faults::default()
    };
    fleet.faults(&a1(), withdrawn);
    fleet.crashed(&a1(), crash);
    assert_eq!(fleet.suspects.judge(&request(7)), Ok(Suspicion::None));
}

#[test]
fn a_suspect_keeps_its_worker_when_the_crashed_one_returns() {
    for (work, is_awaited) in [(7, true), (7, false), (8, true), (8, false)] {
        let mut fleet = fleet(&format!("{TWO}\na1 m.2 ready 0 0 0"), 0);
        let crash = crash(1, &[(work, Suspicion::None)]);
        fleet.crashed(
            &a1(),
            Crash {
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
    let mut crash = crash(1, &[(7, Suspicion::None)]);
    crash.is_awaited = false;
    fleet.crashed(&a1(), crash);
    assert!(matches!(place(&fleet, 7), Err(NoPlace::Spared { .. })));
}

#[test]
fn the_last_chance_is_on_the_model_of_the_first_crash() {
    let mut fleet = fleet(TWO, 0);
    for (number, suspicion) in [(1, Suspicion::None), (2, Suspicion::Likely)] {
        assert!(place(&fleet, 7).is_ok());
        let mut crash = crash(number, &[(7, suspicion)]);
        crash.deployment = "n".parse().unwrap();
        crash.worker = "n.0".parse().unwrap();
        fleet.crashed(&a1(), crash);
    }
    assert!(matches!(place(&fleet, 7), Err(NoPlace::Spared { .. })));
}

#[test]
fn a_suspect_waits_for_a_sole_replica_that_is_expected_back() {
    let mut fleet = fleet("a1 m.0 loading 0 0 0", 0);
    fleet.crashed(&a1(), crash(1, &[(7, Suspicion::None)]));
    assert!(matches!(
        place(&fleet, 7),
        Err(NoPlace::Spared {
            is_awaited: true,
            ..
        })
    ));
}
