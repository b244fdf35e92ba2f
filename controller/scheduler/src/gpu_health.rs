//! Reconciles the replicated health records of GPUs with the agents' reports: the configuration and the reports go in,
//! commands come out. Pure.
//!
//! An agent evaluates its GPUs itself and acts at once, but forgets its findings when it stops. So the leader records
//! every cordon, every quarantine, and every time that a GPU falls off the bus. It lifts a cordon when the agent knows
//! of it and still reports the GPU as healthy. It never lifts quarantine. If two agents of one server see the same GPU,
//! only the first one that reported it counts, as long as it continues to.

use izar_common::health::gpu::{
    GpuHealthHold, GpuState, GpuStatus, RequiredGpuRepair, UnhealthyGpuPolicy,
};
use izar_common::health::{AgentReport, AssignmentGeneration};
use izar_common::id::{GpuId, NodeId};
use izar_state::ReplicatedConfig;
use izar_state::command::Command;
use izar_state::deployments::gpus::GpuHealthRecord;

use crate::fleet::FleetView;

/// The next round finds the remaining commands.
const MAX_GPU_HEALTH_COMMANDS_PER_ROUND: usize = 256;

/// Returns the commands that bring the records up to date.
pub fn reconcile_records(config: &ReplicatedConfig, fleet: &FleetView) -> Vec<Command> {
    let mut commands = Vec::new();
    for (agent, view) in fleet.agents.iter().filter(|(_, view)| view.connected) {
        let Some(report) = view
            .report
            .as_ref()
            .filter(|report| report.health.mode != UnhealthyGpuPolicy::Observe)
        else {
            continue;
        };
        for gpu in &report.health.gpus {
            let record = config.gpus.get(&gpu.id);
            if !record.is_some_and(|record| {
                record.agent != *agent && is_reported_by(fleet, &record.agent, &gpu.id)
            }) {
                commands.extend(reconcile_gpu(config, agent, report, gpu, record));
            }
        }
    }
    commands.truncate(MAX_GPU_HEALTH_COMMANDS_PER_ROUND);
    commands
}

/// Whether an agent is connected and reports a GPU.
fn is_reported_by(fleet: &FleetView, agent: &NodeId, gpu: &GpuId) -> bool {
    let view = fleet.agents.get(agent).filter(|view| view.connected);
    let health = view
        .and_then(|view| view.report.as_ref())
        .map(|report| &report.health);
    health.is_some_and(|health| {
        health.mode != UnhealthyGpuPolicy::Observe
            && health.gpus.iter().any(|other| other.id == *gpu)
    })
}

fn reconcile_gpu(
    config: &ReplicatedConfig,
    agent: &NodeId,
    report: &AgentReport,
    gpu: &GpuStatus,
    record: Option<&GpuHealthRecord>,
) -> Option<Command> {
    let current_hold = record.and_then(|record| record.hold.as_ref());
    let has_applied_record = report.generation
        >= AssignmentGeneration {
            life_number: config.life_number,
            applied: record.map_or(0, |record| record.index),
        };
    let new_hold = |quarantined| GpuHealthHold {
        gpu: gpu.id.clone(),
        quarantined,
        reason: gpu.reason.clone(),
        repair: gpu.repair,
        standing: gpu.standing,
        boot: report.health.boot.clone(),
    };
    // A cordoned GPU can have a further problem. The record then takes the more thorough repair; it
    // never takes a lighter one.
    let worsened = |current_hold: &GpuHealthHold| match gpu.state {
        GpuState::Cordoned if !current_hold.quarantined => {
            let repair = current_hold.repair.max(gpu.repair);
            let standing = current_hold.standing && gpu.standing;
            GpuHealthHold {
                repair,
                standing,
                ..current_hold.clone()
            }
        }
        _ => current_hold.clone(),
    };
    // If the GPU is held because it fell off the bus since the last boot of its server, another report means the same
    // event, because the GPU has not been back since.
    let is_same_fall = |current_hold: &GpuHealthHold| {
        current_hold.boot == report.health.boot && current_hold.repair == RequiredGpuRepair::Restart
    };
    let is_recorded =
        |fell_ms: &u64| record.is_some_and(|record| record.falls_ms.contains(fell_ms));
    let fell_ms = gpu
        .fell_ms
        .filter(|fell_ms| !is_recorded(fell_ms) && !current_hold.is_some_and(is_same_fall));
    match (gpu.state, current_hold) {
        // A GPU that was moved to another server keeps its hold.
        (_, Some(current_hold)) if record.is_some_and(|record| record.agent != *agent) => {
            Some(Command::HoldGpu {
                agent: agent.clone(),
                hold: current_hold.clone(),
                fell_ms,
            })
        }
        (GpuState::Quarantined, Some(current_hold)) if current_hold.quarantined => None,
        // The GPU was just released; its agent reports it as quarantined only until it learns of
        // that.
        (GpuState::Quarantined | GpuState::Cordoned, None)
            if record.is_some() && !has_applied_record =>
        {
            None
        }
        (GpuState::Quarantined, _) => Some(Command::HoldGpu {
            agent: agent.clone(),
            hold: new_hold(true),
            fell_ms,
        }),
        (GpuState::Cordoned, None) => Some(Command::HoldGpu {
            agent: agent.clone(),
            hold: new_hold(false),
            fell_ms,
        }),
        (_, Some(current_hold))
            if gpu.state.work_share_percent() == 0
                && (fell_ms.is_some() || worsened(current_hold) != *current_hold) =>
        {
            Some(Command::HoldGpu {
                agent: agent.clone(),
                hold: worsened(current_hold),
                fell_ms,
            })
        }
        (GpuState::Probation | GpuState::Healthy | GpuState::Degraded, Some(current_hold))
            if !current_hold.quarantined && has_applied_record =>
        {
            // What a healthy GPU says about its settings is not why it is released.
            let reason = match gpu.state {
                GpuState::Healthy => String::new(),
                _ => gpu.reason.clone(),
            };
            Some(Command::ReleaseGpu {
                gpu: gpu.id.clone(),
                reason,
                operator: false,
            })
        }
        _ => None,
    }
}

/// Returns why an agent must not get a worker that computes on these GPUs, if there is a reason.
pub fn unhealthy_reason(
    report: &AgentReport,
    cuda_indexes: std::ops::Range<u16>,
) -> Option<String> {
    if let Some(fault) = report.health.blocking_fault() {
        return Some(fault.to_owned());
    }
    let mut gpus = cuda_indexes.filter_map(|cuda_index| report.health.by_cuda_index(cuda_index));
    let gpu = gpus.find(|gpu| gpu.state.work_share_percent() == 0)?;
    (report.health.mode != UnhealthyGpuPolicy::Observe)
        .then(|| format!("GPU {} is {}: {}", gpu.index, gpu.state, gpu.reason))
}

/// Number of an agent's GPUs that workers can use.
pub fn usable_gpu_count(report: &AgentReport) -> u32 {
    let unusable = report
        .health
        .gpus
        .iter()
        .filter(|gpu| gpu.state.work_share_percent() == 0)
        .count() as u32;
    if report.health.mode == UnhealthyGpuPolicy::Observe {
        report.gpus
    } else {
        report.gpus.saturating_sub(unusable)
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
        state: GpuState,
        applied: u64,
        fell_ms: Option<u64>,
        held: Option<(&str, Option<bool>)>,
        mode: UnhealthyGpuPolicy,
    ) -> Option<String> {
        let mut config = config("", "");
        if let Some((agent, quarantined)) = held {
            let hold = quarantined.map(|quarantined| GpuHealthHold {
                gpu: "gpu-1".parse().unwrap(),
                quarantined,
                reason: "old".into(),
                repair: RequiredGpuRepair::Reset,
                standing: false,
                boot: "b".into(),
            });
            let gpu = "gpu-1".parse().unwrap();
            let agent = agent.parse().unwrap();
            let record = GpuHealthRecord {
                gpu,
                agent,
                hold,
                index: KNOWN,
                falls_ms: vec![5],
                ordered_ms: vec![],
            };
            config.gpus.insert("gpu-1".parse().unwrap(), record);
        }
        let mut fleet = FleetView::new(0);
        let mut report = empty_report();
        report.generation = AssignmentGeneration {
            life_number: config.life_number,
            applied,
        };
        report.health.mode = mode;
        report.health.gpus = vec![gpu("gpu-1", state)];
        report.health.gpus[0].fell_ms = fell_ms;
        let agent: NodeId = "a1".parse().unwrap();
        fleet.connect(&agent, 1);
        fleet.handle_report(&agent, report, 1);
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
        reconcile_records(&config, &fleet).first().map(words)
    }

    fn said(state: GpuState, applied: u64, held: Option<Option<bool>>) -> Option<String> {
        check(
            state,
            applied,
            None,
            held.map(|held| ("a1", held)),
            UnhealthyGpuPolicy::Advise,
        )
    }

    #[test]
    fn findings_of_an_agent_are_recorded_once() {
        for (state, cordoned) in [
            (GpuState::Cordoned, "cordon Xid 95"),
            (GpuState::Quarantined, "quarantine Xid 95"),
        ] {
            assert_eq!(said(state, 0, None).as_deref(), Some(cordoned));
        }
        assert_eq!(said(GpuState::Cordoned, KNOWN, Some(Some(false))), None);
        assert_eq!(said(GpuState::Quarantined, KNOWN, Some(Some(true))), None);
        assert_eq!(
            said(GpuState::Quarantined, KNOWN, Some(Some(false))).as_deref(),
            Some("quarantine Xid 95")
        );
        for state in [
            GpuState::Unknown,
            GpuState::Healthy,
            GpuState::Degraded,
            GpuState::Probation,
        ] {
            assert_eq!(said(state, KNOWN, None), None, "{state}");
        }
        assert_eq!(
            check(
                GpuState::Cordoned,
                KNOWN,
                None,
                None,
                UnhealthyGpuPolicy::Observe
            ),
            None
        );
    }

    #[test]
    fn a_cordon_is_lifted_if_its_agent_knows_it_and_finds_the_gpu_healthy() {
        assert_eq!(
            said(GpuState::Probation, KNOWN, Some(Some(false))).as_deref(),
            Some("release")
        );
        assert_eq!(
            said(GpuState::Healthy, KNOWN - 1, Some(Some(false))),
            None,
            "the agent does not know of the cordon yet"
        );
        assert_eq!(said(GpuState::Unknown, KNOWN, Some(Some(false))), None);
        for state in GpuState::ALL {
            assert_eq!(said(state, KNOWN, Some(Some(true))), None, "{state}");
        }
    }

    #[test]
    fn a_released_gpu_is_not_held_again_before_its_agent_knows_of_the_release() {
        assert_eq!(said(GpuState::Quarantined, KNOWN - 1, Some(None)), None);
        assert_eq!(
            said(GpuState::Quarantined, KNOWN, Some(None)).as_deref(),
            Some("quarantine Xid 95")
        );
    }

    #[test]
    fn an_unknown_fall_is_recorded() {
        let fell = |at, held| {
            check(
                GpuState::Cordoned,
                KNOWN,
                Some(at),
                Some(("a1", held)),
                UnhealthyGpuPolicy::Advise,
            )
        };
        assert_eq!(fell(9, Some(false)).as_deref(), Some("cordon old fell"));
        assert_eq!(fell(5, Some(false)), None);
        assert_eq!(fell(5, None).as_deref(), Some("cordon Xid 95"));
    }

    #[test]
    fn a_gpu_keeps_its_hold_in_another_server() {
        let moved = check(
            GpuState::Healthy,
            0,
            None,
            Some(("a2", Some(true))),
            UnhealthyGpuPolicy::Advise,
        );
        assert_eq!(moved.as_deref(), Some("quarantine old"));
    }

    #[test]
    fn the_record_takes_a_more_thorough_repair_but_never_a_lighter_one() {
        use RequiredGpuRepair::{Reset, Restart};
        let check = |held: (RequiredGpuRepair, bool),
                     seen: (RequiredGpuRepair, bool),
                     state,
                     expected: Option<(RequiredGpuRepair, bool)>| {
            let mut config = config("", "");
            let id: GpuId = "gpu-1".parse().unwrap();
            let agent: NodeId = "a1".parse().unwrap();
            let reason = "old".to_owned();
            let boot = "b".to_owned();
            let (repair, standing) = held;
            let hold = Some(GpuHealthHold {
                gpu: id.clone(),
                quarantined: false,
                reason,
                repair,
                standing,
                boot,
            });
            let record = GpuHealthRecord {
                gpu: id.clone(),
                agent: agent.clone(),
                hold,
                index: KNOWN,
                falls_ms: vec![],
                ordered_ms: vec![],
            };
            config.gpus.insert(id, record);
            let mut fleet = FleetView::new(0);
            let mut report = empty_report();
            report.health.gpus = vec![gpu("gpu-1", state)];
            (report.health.gpus[0].repair, report.health.gpus[0].standing) = seen;
            fleet.connect(&agent, 1);
            fleet.handle_report(&agent, report, 1);
            let said = reconcile_records(&config, &fleet)
                .first()
                .map(|command| match command {
                    Command::HoldGpu { hold, .. } => (hold.repair, hold.standing),
                    other => panic!("{other:?}"),
                });
            assert_eq!(said, expected, "{held:?} {seen:?} {state}");
        };
        check((Reset, false), (Reset, false), GpuState::Cordoned, None);
        check(
            (Reset, true),
            (Restart, false),
            GpuState::Cordoned,
            Some((Restart, false)),
        );
        check(
            (Reset, true),
            (Reset, false),
            GpuState::Cordoned,
            Some((Reset, false)),
        );
        check((Restart, false), (Reset, true), GpuState::Cordoned, None);
        check(
            (Reset, true),
            (RequiredGpuRepair::None, false),
            GpuState::Unknown,
            None,
        );
    }

    #[test]
    fn of_two_agents_that_see_one_gpu_only_one_counts() {
        let said = |first: Option<UnhealthyGpuPolicy>, connected: bool| {
            let mut config = config("", "");
            let id: GpuId = "gpu-1".parse().unwrap();
            let owner: NodeId = "a1".parse().unwrap();
            let boot = "b".to_owned();
            let reason = "old".to_owned();
            let repair = RequiredGpuRepair::Reset;
            let standing = false;
            let hold = Some(GpuHealthHold {
                gpu: id.clone(),
                quarantined: false,
                reason,
                repair,
                standing,
                boot,
            });
            let record = GpuHealthRecord {
                gpu: id.clone(),
                agent: owner,
                hold,
                index: KNOWN,
                falls_ms: vec![5],
                ordered_ms: vec![],
            };
            config.gpus.insert(id, record);
            let mut fleet = FleetView::new(0);
            for (name, mode) in [("a1", first), ("a2", Some(UnhealthyGpuPolicy::Advise))] {
                let agent: NodeId = name.parse().unwrap();
                let mut report = empty_report();
                report.health.mode = mode.unwrap_or_default();
                report.health.gpus = mode
                    .map(|_| gpu("gpu-1", GpuState::Cordoned))
                    .into_iter()
                    .collect();
                fleet.connect(&agent, 1);
                fleet.handle_report(&agent, report, 1);
            }
            if !connected {
                fleet.disconnect(&"a1".parse().unwrap());
            }
            let takes = |command: &Command| match command {
                Command::HoldGpu { agent, .. } => agent.to_string(),
                other => panic!("{other:?}"),
            };
            reconcile_records(&config, &fleet)
                .iter()
                .map(takes)
                .collect::<Vec<_>>()
        };
        assert!(
            said(Some(UnhealthyGpuPolicy::Advise), true).is_empty(),
            "only the recorded agent counts"
        );
        assert_eq!(
            said(Some(UnhealthyGpuPolicy::Advise), false),
            ["a2"],
            "it is away"
        );
        assert_eq!(said(None, true), ["a2"], "it no longer sees the GPU");
        assert_eq!(
            said(Some(UnhealthyGpuPolicy::Observe), true),
            ["a2"],
            "its reports do not count"
        );
    }
}
