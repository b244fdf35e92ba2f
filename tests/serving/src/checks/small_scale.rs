//! What must hold with a small model: clients hardly notice a fault, and Izar's remedies hit only its cause.

use std::ops::Range;

use anyhow::{Context, Result, ensure};

use super::{MAX_POISON_CRASHES, REFUSED, describe};
use crate::clients::{Call, CallKind, Outcome};
use crate::controller::Controller;
use crate::engine::FailureMode::*;
use crate::scenario::{Fault, Scenario, WINDOW_MS};
use crate::world::{FINE_TICK_MS, World};

/// The requests of one controller that a failing worker may get. It passes its probes, and so returns up to five
/// times. Each time, requests reach it until a peer has finished one that it failed.
const MAX_ERRORS: usize = 30;

/// A queue probes its estimate only after it has refused a request, which a quiet controller may get late.
const MAX_LATE_REFUSALS: usize = 4;

/// Izar has restarted, moved and added replicas while the fault lasted.
pub fn before_repair(healthy: u32, world: &World) -> Result<()> {
    let scenario = &world.scenario;
    let expected = match scenario.fault {
        Fault::Stall => 0,
        Fault::Overload(_) => scenario.max_replicas,
        // Only a peer shows these faults, and the back-off before a move is longer than a history.
        Fault::Sick(Crawls | FailsRequests)
            if scenario.replicas == 1 || scenario.outlasts_restart =>
        {
            scenario.replicas - scenario.victims
        }
        _ => scenario.replicas,
    };
    ensure!(
        healthy >= expected,
        "only {healthy} of {expected} replicas work, although healthy servers have room"
    );
    Ok(())
}

pub fn at_the_end(healthy: u32, controllers: &[Controller], world: &World) -> Result<()> {
    for call in &world.calls {
        check_call(call, &world.scenario).with_context(|| describe(call))?;
    }
    check_service(world).context("during the fault")?;
    check_remedies(world)?;
    check_recovery(healthy, world).context("after the fault")?;
    for (nth, controller) in controllers.iter().enumerate() {
        check_none_is_ejected(controller).with_context(|| format!("c{nth}, after the fault"))?;
    }
    Ok(())
}

fn check_call(call: &Call, scenario: &Scenario) -> Result<()> {
    let Call {
        outcome, took_ms, ..
    } = *call;
    if call.kind == CallKind::Poison {
        let is_late = call.began_ms >= scenario.fault_ends_ms() - WINDOW_MS;
        ensure!(
            !is_late || (outcome == REFUSED && call.retries == 0),
            "it is not refused for good: {outcome:?}"
        );
        return Ok(());
    }
    // Without a healthy replica to spare, a server that keeps crashing cannot be told from requests that crash it.
    let has_no_witness = scenario.replicas - scenario.victims <= 1 || call.kind == CallKind::Bad;
    let keeps_crashing = scenario.outlasts_restart
        && matches!(scenario.fault, Fault::Sick(one @ (Crashes | Hangs | FailsEverything)) if !scenario.prevents_start(one));
    let is_ambiguous = has_no_witness && keeps_crashing;
    ensure!(
        outcome != REFUSED || is_ambiguous,
        "it is refused for crashes that it has not caused"
    );
    if !matches!(call.kind, CallKind::Ordinary | CallKind::Long) || outcome == REFUSED {
        return Ok(());
    }

    let has_peer = scenario.replicas > 1;
    let must_finish = match scenario.fault {
        Fault::Kills => scenario.has_fallback || call.failovers > 0,
        Fault::Poison(_) => has_peer || call.failovers > 0,
        Fault::Sick(Crawls | FailsRequests) => has_peer,
        Fault::Stall | Fault::BadRequests | Fault::Overload(None) => true,
        Fault::None | Fault::Once(_) => unreachable!("these have only full-scale histories"),
        Fault::Sick(_) | Fault::Overload(Some(_)) => has_peer || scenario.has_fallback,
    };
    ensure!(
        !must_finish || is_answered(call),
        "it fails beside healthy capacity: {outcome:?}"
    );
    if has_peer && scenario.fault != Fault::Kills {
        ensure!(
            call.retries == 0,
            "its client sees an error beside a healthy replica"
        );
    }
    // Only a call that was on a sick worker may have to wait for a restart.
    let has_room = has_peer
        && !matches!(
            scenario.fault,
            Fault::Sick(Crawls) | Fault::Stall | Fault::Kills | Fault::Overload(_)
        );
    if has_room && !(is_ambiguous && call.failovers > 0) {
        let limit_ms = normal_latency_ms(call)
            + 5_000
            + u64::from(call.failovers.min(1) * MAX_POISON_CRASHES) * scenario.restart_ms();
        ensure!(
            took_ms <= limit_ms,
            "it takes {took_ms} ms beside a healthy replica"
        );
    }
    Ok(())
}

/// Once Izar has had time to act, clients hardly notice the fault.
fn check_service(world: &World) -> Result<()> {
    let scenario = &world.scenario;
    match scenario.fault {
        Fault::Stall | Fault::Overload(_) => Ok(()),
        Fault::Sick(Crawls | FailsRequests) if scenario.replicas == 1 => Ok(()),
        _ => check_latency(
            scenario.fault_ends_ms() - WINDOW_MS..scenario.fault_ends_ms(),
            world,
        ),
    }
}

fn check_remedies(world: &World) -> Result<()> {
    let World {
        facts, scenario, ..
    } = world;
    let wronged = Vec::from_iter(facts.blamed_servers.difference(&facts.faulty_servers));
    ensure!(
        wronged.is_empty(),
        "healthy workers were taken out, on {wronged:?}"
    );
    let allowed = MAX_ERRORS * scenario.controllers * scenario.victims as usize;
    ensure!(
        scenario.replicas == 1 || facts.errors <= allowed,
        "failing workers got {} requests",
        facts.errors
    );
    for pair in facts.restarts.windows(2) {
        // Two controllers can each order one before either has the other's report.
        let known_ms = scenario.lag_ms + 2 * FINE_TICK_MS;
        let gap_ms = pair[1].1 - pair[0].1;
        ensure!(
            gap_ms >= scenario.load_ms || (scenario.controllers > 1 && gap_ms <= known_ms),
            "two replicas were restarted together: {pair:?}"
        );
    }
    Ok(())
}

fn check_recovery(healthy: u32, world: &World) -> Result<()> {
    let scenario = &world.scenario;
    ensure!(healthy >= scenario.replicas, "only {healthy} replicas work");
    let window = scenario.recovers_ms()..scenario.closes_ms();
    let mut refusals = 0;
    for call in good_calls(window.clone(), world) {
        let is_normal =
            call.outcome == Outcome::Answered { by_fallback: false } && call.retries == 0;
        refusals += usize::from(!is_normal);
        ensure!(
            is_normal || (call.kind == CallKind::Urgent && refusals <= MAX_LATE_REFUSALS),
            "call {} ends as {:?}, after {} retries",
            call.number,
            call.outcome,
            call.retries
        );
    }
    check_latency(window, world)
}

fn check_none_is_ejected(controller: &Controller) -> Result<()> {
    for view in controller.registry.fleet.agents.values() {
        for worker in view.workers().iter().map(|report| &report.worker) {
            ensure!(!view.is_ejected(worker), "{worker} is still taken out");
        }
    }
    Ok(())
}

/// A few calls may be slow, because they arrive in a burst.
fn check_latency(window: Range<u64>, world: &World) -> Result<()> {
    let calls = Vec::from_iter(good_calls(window, world));
    let slow = calls
        .iter()
        .filter(|call| !is_answered(call) || call.took_ms > normal_latency_ms(call))
        .count();
    ensure!(
        slow <= 2 + calls.len() / 10,
        "{slow} of {} calls fail or are slow",
        calls.len()
    );
    Ok(())
}

fn good_calls(window: Range<u64>, world: &World) -> impl Iterator<Item = &Call> {
    world.calls.iter().filter(move |call| {
        matches!(call.kind, CallKind::Ordinary | CallKind::Urgent)
            && window.contains(&call.began_ms)
    })
}

fn is_answered(call: &Call) -> bool {
    matches!(call.outcome, Outcome::Answered { .. })
}

/// Twice the call's time on an idle worker, and a short wait.
fn normal_latency_ms(call: &Call) -> u64 {
    2 * FINE_TICK_MS * u64::from(call.size.answer_tokens) + 3_000
}
