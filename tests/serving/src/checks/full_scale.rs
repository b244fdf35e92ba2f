//! What must hold with a large model. Without a fault, no worker is restarted, no request is blamed, and none that was
//! admitted fails, except by its own deadline. After a crash, the innocent go on.

use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};

use super::{MAX_POISON_CRASHES, REFUSED, describe};
use crate::agent::Agent;
use crate::clients::{Call, CallKind, Interruption, Outcome};
use crate::engine::EngineKind;
use crate::scenario::{Disturbance, Fault, MINUTE_MS};
use crate::world::World;

/// How long a job may wait at its worker while an equal replica has nothing to do.
const MAX_WAIT_BESIDE_IDLE_REPLICA_MS: u64 = 2 * MINUTE_MS;

/// How long an engine may compute for a client that has gone.
const MAX_TIME_WITHOUT_CLIENT_MS: u64 = 2_000;

/// The time to end a worker that hangs, beyond its timeout.
const HANG_DETECTION_MARGIN_MS: u64 = 10_000;

/// With several replicas, how long a running answer may have no worker.
const MAX_TIME_WITHOUT_WORKER_MS: u64 = MINUTE_MS + 5_000;

/// An answer of this length is well under way.
const UNDER_WAY_TOKENS: u32 = 100;

/// A suspect may run alone for its prompt and this many tokens. Beside other jobs, that takes up to a few times as
/// long.
const ISOLATED_TOKENS: u64 = 8;
const SHARED_STEPS_FACTOR: u64 = 3;

pub fn at_every_tick(agents: &[Agent], world: &World) -> Result<()> {
    let World {
        facts, scenario, ..
    } = world;
    let crashes = match scenario.fault {
        Fault::Once(_) if world.now_ms >= scenario.fault_begins_ms() => 1,
        _ => facts.poisonings as usize,
    };
    ensure!(
        facts.exits_ms.len() <= crashes,
        "a healthy worker was restarted"
    );
    ensure!(
        facts.silence_timeouts == 0,
        "a job was failed for its silence, and that counts against its worker"
    );

    ensure!(
        facts.repeated_jobs == 0,
        "tokens that a client had were generated again"
    );
    if scenario.disturbance == Some(Disturbance::BrokenConnections) {
        check_unread_jobs_stop(agents, world)?;
    } else {
        ensure!(
            facts.continued_answers == 0,
            "a job was stopped although its client wanted it"
        );
    }

    // Traffic may be steered around a server that is always slower.
    let slow_server = (world.servers.first()).filter(|_| scenario.slow_server_factor > 1);
    let mut blamed = facts.blamed_servers.difference(&facts.faulty_servers);
    if let Some(server) = blamed.find(|server| Some(*server) != slow_server) {
        bail!("a healthy worker was taken out, on {server}");
    }

    let knows_waiting_jobs = scenario.engine.kind != EngineKind::ExternalWithoutMetrics
        && scenario.disturbance != Some(Disturbance::Congestion);
    if scenario.fault == Fault::None && slow_server.is_none() && knows_waiting_jobs {
        check_waiting_jobs_move(agents, world)?;
    }
    Ok(())
}

pub fn at_the_end(healthy: u32, world: &World) -> Result<()> {
    let scenario = &world.scenario;
    for call in &world.calls {
        let result = match scenario.fault {
            Fault::Once(_) => check_call_around_crash(call, world),
            Fault::Poison(_) => check_call_around_poison(call, world),
            _ => check_does_not_fail(call),
        };
        result.with_context(|| describe(call))?;
    }

    if let Fault::Once(_) = scenario.fault {
        let limit_ms =
            scenario.fault_begins_ms() + scenario.hang_timeout_ms + HANG_DETECTION_MARGIN_MS;
        let exit_ms = world.facts.exits_ms.first();
        ensure!(
            exit_ms.is_some_and(|exit_ms| *exit_ms <= limit_ms),
            "the broken worker was not ended in time"
        );
        ensure!(healthy == scenario.replicas, "only {healthy} replicas work");
    }
    Ok(())
}

fn check_unread_jobs_stop(agents: &[Agent], world: &World) -> Result<()> {
    let engines = agents.iter().filter_map(|agent| agent.engine(world));
    let sequences = engines.flat_map(|engine| engine.batch.sequences());
    for call in sequences.filter_map(|one| Some(&world.calls[one.call_number?])) {
        ensure!(
            (call.disconnected_ms)
                .is_none_or(|at_ms| world.now_ms <= at_ms + MAX_TIME_WITHOUT_CLIENT_MS),
            "{} is computed although its client has gone",
            describe(call)
        );
    }
    Ok(())
}

fn check_waiting_jobs_move(agents: &[Agent], world: &World) -> Result<()> {
    let is_long_ago = |at_ms: u64| world.now_ms > at_ms + MAX_WAIT_BESIDE_IDLE_REPLICA_MS;
    let mut has_idle_replica = false;
    let mut has_long_wait = false;
    for engine in agents.iter().filter_map(|agent| agent.engine(world)) {
        has_idle_replica |= is_long_ago(engine.last_busy_ms);
        has_long_wait |= engine.oldest_wait_began_ms().is_some_and(is_long_ago);
    }
    if has_idle_replica && has_long_wait {
        bail!("a job has waited for minutes beside an idle replica");
    }
    Ok(())
}

/// A full queue may refuse it, and its client may give up.
fn check_does_not_fail(call: &Call) -> Result<()> {
    if let Some(code) = call.error_after_admission {
        bail!("it was admitted, and then got the error {code}");
    }
    if let Outcome::Failed(code) = call.outcome {
        ensure!(code == "queue_full", "it is refused with {code}");
    }
    Ok(())
}

fn check_call_around_crash(call: &Call, world: &World) -> Result<()> {
    let replicas = world.scenario.replicas;
    ensure!(
        call.outcome != REFUSED,
        "it is refused for a crash that it has not caused"
    );
    let Some(interruption) = call.interruption else {
        // Nothing serves new calls while the only replica loads.
        return if replicas == 1 {
            Ok(())
        } else {
            check_does_not_fail(call)
        };
    };

    let has_output = interruption.delivered_tokens > 0;
    if has_output && replicas > 1 {
        let stopped_ms = interruption.placed_ms.unwrap_or(world.now_ms) - interruption.at_ms;
        ensure!(
            stopped_ms <= MAX_TIME_WITHOUT_WORKER_MS,
            "its answer neither goes on nor ends for {stopped_ms} ms"
        );
    }

    // Of two replicas, one is spared. It takes only answers that are less likely the cause than another request.
    let is_unlikely_cause = interruption.delivered_tokens >= UNDER_WAY_TOKENS
        && interrupted_calls(world).any(|(_, other)| other.delivered_tokens == 0);
    let may_end = has_output && replicas == 2 && !is_unlikely_cause;
    if !may_end {
        check_does_not_fail(call)?;
    }

    let has_replica_ms = if replicas > 2 {
        interruption.at_ms
    } else {
        world.facts.last_ready_ms
    };
    let resumed_ms = interruption.resumed_ms.unwrap_or(world.now_ms);
    let waited_ms = resumed_ms.saturating_sub(has_replica_ms);
    ensure!(
        waited_ms <= catch_up_ms(has_replica_ms..resumed_ms, world),
        "it gets no token for {waited_ms} ms, although a replica can take it"
    );
    Ok(())
}

fn check_call_around_poison(call: &Call, world: &World) -> Result<()> {
    if call.kind != CallKind::Poison {
        ensure!(
            call.outcome != REFUSED,
            "it is refused for crashes that it has not caused"
        );
    } else if call.began_ms >= world.scenario.fault_ends_ms() {
        ensure!(
            call.outcome == REFUSED && call.retries == 0,
            "it is not refused for good: {:?}, after {} of {MAX_POISON_CRASHES} crashes",
            call.outcome,
            world.facts.poisonings
        );
    }
    Ok(())
}

/// The time in which one replica gives every suspect its next token, beside its other jobs. It also reads the
/// prompts that arrive during `window`, because suspects do not hold up other requests.
fn catch_up_ms(window: Range<u64>, world: &World) -> u64 {
    let engine = &world.scenario.engine;
    let mut alone_us = 0;
    for (call, interruption) in interrupted_calls(world) {
        let known_tokens = call.size.prompt_tokens + interruption.delivered_tokens;
        alone_us += engine.prefill_duration_us(known_tokens) + ISOLATED_TOKENS * engine.step_us;
    }
    let arrivals = world
        .calls
        .iter()
        .filter(|call| window.contains(&call.began_ms));
    let others_us: u64 = arrivals
        .map(|call| engine.prefill_duration_us(call.size.prompt_tokens))
        .sum();
    MINUTE_MS + (SHARED_STEPS_FACTOR * alone_us + others_us) / 1_000
}

fn interrupted_calls(world: &World) -> impl Iterator<Item = (&Call, Interruption)> {
    let calls = world.calls.iter();
    calls.filter_map(|call| Some((call, call.interruption?)))
}
