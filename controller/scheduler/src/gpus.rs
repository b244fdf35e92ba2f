//! Keeps the replicated records of GPUs in line with what agents report: the configuration and the
//! reports go in, commands come out. Pure.
//!
//! An agent judges its GPUs itself and acts at once, but forgets its findings when it stops. So the
//! leader records every cordon, quarantine and fall. It lifts a cordon when the agent knows of it
//! and still reports the GPU as healthy. It never lifts quarantine. If two agents of one server see
//! the same GPU, only the first one that reported it counts, as long as it continues to.

use izar_common::health::gpu::{Hold, Mode, Repair, State, View};
use izar_common::health::{Generation, Report};
use izar_common::id::{GpuId, NodeId};
use izar_state::Config;
use izar_state::command::Command;
use izar_state::deployments::gpus::GpuRecord;

use crate::fleet::Fleet;

/// Commands in one round. The next round finds the rest.
const NOTES: usize = 256;

/// Returns the commands that bring the records up to date.
pub fn notes(config: &Config, fleet: &Fleet) -> Vec<Command> {
    let mut commands = Vec::new();
    for (agent, view) in fleet.agents.iter().filter(|(_, view)| view.connected) {
        let Some(report) = view
            .report
            .as_ref()
            .filter(|report| report.health.mode != Mode::Observe)
        else {
            continue;
        };
        for gpu in &report.health.gpus {
            let record = config.gpus.get(&gpu.id);
            if !record.is_some_and(|record| {
                record.agent != *agent && reports(fleet, &record.agent, &gpu.id)
            }) {
                commands.extend(note(config, agent, report, gpu, record));
            }
        }
    }
    commands.truncate(NOTES);
    commands
}

/// Whether an agent is connected and reports a GPU.
fn reports(fleet: &Fleet, agent: &NodeId, gpu: &GpuId) -> bool {
    let view = fleet.agents.get(agent).filter(|view| view.connected);
    let health = view
        .and_then(|view| view.report.as_ref())
        .map(|report| &report.health);
    health.is_some_and(|health| {
        health.mode != Mode::Observe && health.gpus.iter().any(|other| other.id == *gpu)
    })
}

fn note(
    config: &Config,
    agent: &NodeId,
    report: &Report,
    gpu: &View,
    record: Option<&GpuRecord>,
) -> Option<Command> {
    let held = record.and_then(|record| record.hold.as_ref());
    let knows = report.generation
        >= Generation {
            incarnation: config.incarnation,
            applied: record.map_or(0, |record| record.index),
        };
    let hold = |quarantined| Hold {
        gpu: gpu.id.clone(),
        quarantined,
        reason: gpu.reason.clone(),
        repair: gpu.repair,
        standing: gpu.standing,
        boot: report.health.boot.clone(),
    };
    // A cordoned GPU can have a further problem. The record then takes the more thorough repair; it
    // never takes a lighter one.
    let worsened = |held: &Hold| match gpu.state {
        State::Cordoned if !held.quarantined => {
            let (repair, standing) = (held.repair.max(gpu.repair), held.standing && gpu.standing);
            Hold {
                repair,
                standing,
                ..held.clone()
            }
        }
        _ => held.clone(),
    };
    // If the GPU is held for a fall since the last start of its server, another report means the
    // same fall, because the GPU has not been back since.
    let fallen = |held: &Hold| held.boot == report.health.boot && held.repair == Repair::Restart;
    let known = |fell_ms: &u64| record.is_some_and(|record| record.falls_ms.contains(fell_ms));
    let fell_ms = gpu
        .fell_ms
        .filter(|fell_ms| !known(fell_ms) && !held.is_some_and(fallen));
    match (gpu.state, held) {
        // A GPU that was moved to another server keeps its hold.
        (_, Some(held)) if record.is_some_and(|record| record.agent != *agent) => {
            Some(Command::HoldGpu {
                agent: agent.clone(),
                hold: held.clone(),
                fell_ms,
            })
        }
        (State::Quarantined, Some(held)) if held.quarantined => None,
        // The GPU was just released; its agent reports it as quarantined only until it learns of
        // that.
        (State::Quarantined | State::Cordoned, None) if record.is_some() && !knows => None,
        (State::Quarantined, _) => Some(Command::HoldGpu {
            agent: agent.clone(),
            hold: hold(true),
            fell_ms,
        }),
        (State::Cordoned, None) => Some(Command::HoldGpu {
            agent: agent.clone(),
            hold: hold(false),
            fell_ms,
        }),
        (_, Some(held))
            if gpu.state.share() == 0 && (fell_ms.is_some() || worsened(held) != *held) =>
        {
            Some(Command::HoldGpu {
                agent: agent.clone(),
                hold: worsened(held),
                fell_ms,
            })
        }
        (State::Probation | State::Healthy | State::Degraded, Some(held))
            if !held.quarantined && knows =>
        {
            Some(Command::ReleaseGpu {
                gpu: gpu.id.clone(),
                reason: gpu.reason.clone(),
                operator: false,
            })
        }
        _ => None,
    }
}

/// Returns why an agent must not get a worker that computes on these cards, if there is a reason.
pub fn stops(report: &Report, cards: std::ops::Range<u16>) -> Option<String> {
    if let Some(fault) = report.health.blocked() {
        return Some(fault.to_owned());
    }
    let mut gpus = cards.filter_map(|card| report.health.cuda(card));
    let gpu = gpus.find(|gpu| gpu.state.share() == 0)?;
    (report.health.mode != Mode::Observe)
        .then(|| format!("GPU {} is {}: {}", gpu.index, gpu.state, gpu.reason))
}

/// Number of an agent's GPUs that workers can use.
pub fn usable(report: &Report) -> u32 {
    let stopped = report
        .health
        .gpus
        .iter()
        .filter(|gpu| gpu.state.share() == 0)
        .count() as u32;
    if report.health.mode == Mode::Observe {
        report.gpus
    } else {
        report.gpus.saturating_sub(stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{config, empty_report, gpu};

    const KNOWN: u64 = 7;

    /// An agent with an assignment of index `applied` reports a GPU that may have a hold. Returns
    /// the resulting command.
    fn check(
        state: State,
        applied: u64,
        fell_ms: Option<u64>,
        held: Option<(&str, Option<bool>)>,
        mode: Mode,
    ) -> Option<String> {
        let mut config = config("", "");
        if let Some((agent, quarantined)) = held {
            let hold = quarantined.map(|quarantined| Hold {
                gpu: "gpu-1".parse().unwrap(),
                quarantined,
                reason: "old".into(),
                repair: Repair::Reset,
                standing: false,
                boot: "b".into(),
            });
            let (gpu, agent) = ("gpu-1".parse().unwrap(), agent.parse().unwrap());
            let record = GpuRecord {
                gpu,
                agent,
                hold,
                index: KNOWN,
                falls_ms: vec![5],
                ordered_ms: vec![],
            };
            config.gpus.insert("gpu-1".parse().unwrap(), record);
        }
        let (mut fleet, mut report) = (Fleet::new(0), empty_report());
        report.generation = Generation {
            incarnation: config.incarnation,
            applied,
        };
        report.health.mode = mode;
        report.health.gpus = vec![gpu("gpu-1", state)];
        report.health.gpus[0].fell_ms = fell_ms;
        let agent: NodeId = "a1".parse().unwrap();
        fleet.connect(&agent, 1);
        fleet.report(&agent, report, 1);
        let words = |command: &Command| match command {
            Command::HoldGpu { hold, fell_ms, .. } => {
                let what = if hold.quarantined {
                    "quarantine"
                } else {
                    "cordon"
                };
                format!(
                    "{what} {}{}",
                    hold.reason,
                    if fell_ms.is_some() { " fell" } else { "" }
                )
            }
            Command::ReleaseGpu {
                operator: false, ..
            } => "release".to_owned(),
            other => panic!("{other:?}"),
        };
        notes(&config, &fleet).first().map(words)
    }

    fn said(state: State, applied: u64, held: Option<Option<bool>>) -> Option<String> {
        check(
            state,
            applied,
            None,
            held.map(|held| ("a1", held)),
            Mode::Advise,
        )
    }

    #[test]
    fn findings_of_an_agent_are_recorded_once() {
        for (state, cordoned) in [
            (State::Cordoned, "cordon Xid 95"),
            (State::Quarantined, "quarantine Xid 95"),
        ] {
            assert_eq!(said(state, 0, None).as_deref(), Some(cordoned));
        }
        assert_eq!(said(State::Cordoned, KNOWN, Some(Some(false))), None);
        assert_eq!(said(State::Quarantined, KNOWN, Some(Some(true))), None);
        assert_eq!(
            said(State::Quarantined, KNOWN, Some(Some(false))).as_deref(),
            Some("quarantine Xid 95")
        );
        for state in [
            State::Unknown,
            State::Healthy,
            State::Degraded,
            State::Probation,
        ] {
            assert_eq!(said(state, KNOWN, None), None, "{state}");
        }
        assert_eq!(
            check(State::Cordoned, KNOWN, None, None, Mode::Observe),
            None
        );
    }

    #[test]
    fn a_cordon_is_lifted_if_its_agent_knows_it_and_finds_the_gpu_healthy() {
        assert_eq!(
            said(State::Probation, KNOWN, Some(Some(false))).as_deref(),
            Some("release")
        );
        assert_eq!(
            said(State::Healthy, KNOWN - 1, Some(Some(false))),
            None,
            "the agent does not know of the cordon yet"
        );
        assert_eq!(said(State::Unknown, KNOWN, Some(Some(false))), None);
        for state in State::ALL {
            assert_eq!(said(state, KNOWN, Some(Some(true))), None, "{state}");
        }
    }

    #[test]
    fn a_released_gpu_is_not_held_again_before_its_agent_knows_of_the_release() {
        assert_eq!(said(State::Quarantined, KNOWN - 1, Some(None)), None);
        assert_eq!(
            said(State::Quarantined, KNOWN, Some(None)).as_deref(),
            Some("quarantine Xid 95")
        );
    }

    #[test]
    fn an_unknown_fall_is_recorded() {
        let fell = |at, held| {
            check(
                State::Cordoned,
                KNOWN,
                Some(at),
                Some(("a1", held)),
                Mode::Advise,
            )
        };
        assert_eq!(fell(9, Some(false)).as_deref(), Some("cordon old fell"));
        assert_eq!(fell(5, Some(false)), None);
        assert_eq!(fell(5, None).as_deref(), Some("cordon Xid 95"));
    }

    #[test]
    fn a_gpu_keeps_its_hold_in_another_server() {
        let moved = check(
            State::Healthy,
            0,
            None,
            Some(("a2", Some(true))),
            Mode::Advise,
        );
        assert_eq!(moved.as_deref(), Some("quarantine old"));
    }

    #[test]
    fn the_record_takes_a_more_thorough_repair_but_never_a_lighter_one() {
        use Repair::{Reset, Restart};
        let check = |held: (Repair, bool),
                     seen: (Repair, bool),
                     state,
                     expected: Option<(Repair, bool)>| {
            let mut config = config("", "");
            let (id, agent): (GpuId, NodeId) = ("gpu-1".parse().unwrap(), "a1".parse().unwrap());
            let (reason, boot, (repair, standing)) = ("old".to_owned(), "b".to_owned(), held);
            let hold = Some(Hold {
                gpu: id.clone(),
                quarantined: false,
                reason,
                repair,
                standing,
                boot,
            });
            let record = GpuRecord {
                gpu: id.clone(),
                agent: agent.clone(),
                hold,
                index: KNOWN,
                falls_ms: vec![],
                ordered_ms: vec![],
            };
            config.gpus.insert(id, record);
            let (mut fleet, mut report) = (Fleet::new(0), empty_report());
            report.health.gpus = vec![gpu("gpu-1", state)];
            (report.health.gpus[0].repair, report.health.gpus[0].standing) = seen;
            fleet.connect(&agent, 1);
            fleet.report(&agent, report, 1);
            let said = notes(&config, &fleet).first().map(|command| match command {
                Command::HoldGpu { hold, .. } => (hold.repair, hold.standing),
                other => panic!("{other:?}"),
            });
            assert_eq!(said, expected, "{held:?} {seen:?} {state}");
        };
        check((Reset, false), (Reset, false), State::Cordoned, None);
        check(
            (Reset, true),
            (Restart, false),
            State::Cordoned,
            Some((Restart, false)),
        );
        check(
            (Reset, true),
            (Reset, false),
            State::Cordoned,
            Some((Reset, false)),
        );
        check((Restart, false), (Reset, true), State::Cordoned, None);
        check((Reset, true), (Repair::None, false), State::Unknown, None);
    }

    #[test]
    fn of_two_agents_that_see_one_gpu_only_one_counts() {
        let said = |first: Option<Mode>, connected: bool| {
            let mut config = config("", "");
            let (id, owner): (GpuId, NodeId) = ("gpu-1".parse().unwrap(), "a1".parse().unwrap());
            let (boot, reason) = ("b".to_owned(), "old".to_owned());
            let (repair, standing) = (Repair::Reset, false);
            let hold = Some(Hold {
                gpu: id.clone(),
                quarantined: false,
                reason,
                repair,
                standing,
                boot,
            });
            let record = GpuRecord {
                gpu: id.clone(),
                agent: owner,
                hold,
                index: KNOWN,
                falls_ms: vec![5],
                ordered_ms: vec![],
            };
            config.gpus.insert(id, record);
            let mut fleet = Fleet::new(0);
            for (name, mode) in [("a1", first), ("a2", Some(Mode::Advise))] {
                let agent: NodeId = name.parse().unwrap();
                let mut report = empty_report();
                report.health.mode = mode.unwrap_or_default();
                report.health.gpus = mode
                    .map(|_| gpu("gpu-1", State::Cordoned))
                    .into_iter()
                    .collect();
                fleet.connect(&agent, 1);
                fleet.report(&agent, report, 1);
            }
            if !connected {
                fleet.disconnect(&"a1".parse().unwrap());
            }
            let takes = |command: &Command| match command {
                Command::HoldGpu { agent, .. } => agent.to_string(),
                other => panic!("{other:?}"),
            };
            notes(&config, &fleet).iter().map(takes).collect::<Vec<_>>()
        };
        assert!(
            said(Some(Mode::Advise), true).is_empty(),
            "only the recorded agent counts"
        );
        assert_eq!(said(Some(Mode::Advise), false), ["a2"], "it is away");
        assert_eq!(said(None, true), ["a2"], "it no longer sees the GPU");
        assert_eq!(
            said(Some(Mode::Observe), true),
            ["a2"],
            "its reports do not count"
        );
    }
}
