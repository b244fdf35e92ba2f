//! Decides which GPU repairs the leader orders, and when an order has ended: the configuration and
//! agents' reports go in, commands come out. Pure.
//!
//! A repair is ordered if the agent is allowed to repair, one of its GPUs is cordoned and the repair would help it, the
//! repair budget is not used up, and other agents have capacity for everything that serves there. Nothing is ordered
//! for an agent that an operator has cordoned or drained, because someone is working on it. An order ends when its
//! agent reports the outcome, or after a timeout; then a person must look at it. An agent that has not started a repair
//! by then no longer starts it, so its slot in the budget is really free.

use izar_common::health::gpu::{
    GpuRepairAction, GpuRepairOutcome, GpuState, RequiredGpuRepair, UnhealthyGpuPolicy,
};
use izar_common::health::{AgentReport, AssignmentGeneration};
use izar_common::id::NodeId;
use izar_state::command::Command;
use izar_state::deployments::repairs::{
    GPU_REPAIR_START_TIMEOUT_MS, GpuRepairTarget, MAX_REPAIRS_PER_GPU, OpenGpuRepair,
    has_reached_repair_limit,
};
use izar_state::{GpuHealthRecord, ReplicatedConfig};

use crate::fleet::FleetView;
use crate::planner;

/// Timeouts of repairs. A reset may take five minutes to start, three for the privileged helper, and ninety seconds for
/// its program to stop. A server with much memory tests it for a quarter of an hour when it restarts.
const GPU_RESET_TIMEOUT_MS: u64 = GPU_REPAIR_START_TIMEOUT_MS + 5 * 60 * 1_000;
const HOST_REBOOT_TIMEOUT_MS: u64 = GPU_REPAIR_START_TIMEOUT_MS + 25 * 60 * 1_000;

/// The backoff between two repairs of the same GPU, during which other GPUs can be repaired.
const GPU_REPAIR_BACKOFF_MS: u64 = 15 * 60 * 1_000;

/// An order that could be proposed for an agent.
struct GpuRepairCandidate {
    /// The time of the last order for any of its GPUs.
    last_order_ms: u64,
    agent: NodeId,
    command: Command,
}

/// Returns the commands to propose now: first for orders that have ended, then for GPUs that a person must look at, and
/// at most one new order. `open_ms` returns for how long this leader has known an order. Clocks can differ, and a new
/// leader may not have a report from the agent yet, so an order times out only if one leader has waited the whole time.
pub fn due_commands(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    now_ms: u64,
    open_ms: impl Fn(u64) -> u64,
) -> Vec<Command> {
    let end_if_due = |repair: &OpenGpuRepair| end_command(fleet, repair, open_ms(repair.id));
    let mut commands: Vec<Command> = config.repairs.values().filter_map(end_if_due).collect();
    let mut candidates = Vec::new();
    for (agent, view) in fleet.agents.iter().filter(|(_, view)| view.connected) {
        let Some(report) = view
            .report
            .as_ref()
            .filter(|report| report.health.mode == UnhealthyGpuPolicy::Act)
        else {
            continue;
        };
        if config.cordon_state(agent).is_some() {
            continue;
        }
        let (exhausted, repairable): (Vec<_>, Vec<_>) = repairable_gpus(config, agent, report)
            .into_iter()
            .partition(|(record, _)| has_reached_repair_limit(&record.ordered_ms, now_ms));
        commands.extend(
            exhausted
                .into_iter()
                .filter_map(|(record, _)| quarantine_command(record)),
        );
        candidates.extend(repair_candidate(agent, &repairable, now_ms));
    }
    if config.has_repair_budget() {
        // The GPU that has waited longest comes first, then by name.
        candidates.sort_by_key(|candidate| candidate.last_order_ms);
        let next = candidates
            .into_iter()
            .find(|candidate| planner::can_drain_agent(config, fleet, &candidate.agent));
        commands.extend(next.map(|candidate| candidate.command));
    }
    commands
}

fn end_command(fleet: &FleetView, repair: &OpenGpuRepair, open_ms: u64) -> Option<Command> {
    let view = fleet
        .agents
        .get(&repair.agent)
        .filter(|view| view.connected);
    let last_repair = view.and_then(|view| view.report.as_ref()?.health.last_repair.as_ref());
    if let Some(ended) = last_repair.filter(|ended| ended.id == repair.id) {
        let outcome = ended.outcome;
        let reason = ended.reason.clone();
        return Some(Command::EndRepair {
            id: repair.id,
            outcome,
            reason,
        });
    }
    let timeout_ms = match repair.action {
        GpuRepairAction::Reset => GPU_RESET_TIMEOUT_MS,
        GpuRepairAction::Restart => HOST_REBOOT_TIMEOUT_MS,
    };
    let reason = || {
        format!(
            "its agent did not report the end of the {} within {} minutes",
            repair.action,
            timeout_ms / 60_000
        )
    };
    (open_ms >= timeout_ms).then(|| Command::EndRepair {
        id: repair.id,
        outcome: GpuRepairOutcome::Late,
        reason: reason(),
    })
}

/// Returns the cordoned GPUs of an agent that an allowed repair could help, each with that repair.
fn repairable_gpus<'a>(
    config: &'a ReplicatedConfig,
    agent: &NodeId,
    report: &AgentReport,
) -> Vec<(&'a GpuHealthRecord, GpuRepairAction)> {
    let of_agent = config.gpus.values().filter(|record| record.agent == *agent);
    let repairable = of_agent.filter_map(|record| {
        let hold = record.hold.as_ref().filter(|hold| !hold.quarantined)?;
        // The GPU may have been repaired already, if the agent's assignment is older than the hold.
        let hold_generation = AssignmentGeneration {
            life_number: config.life_number,
            applied: record.index,
        };
        if report.generation < hold_generation {
            return None;
        }
        let needed = match report.health.gpus.iter().find(|gpu| gpu.id == record.gpu) {
            Some(gpu) if gpu.state == GpuState::Cordoned => hold.repair.max(gpu.repair),
            Some(_) => return None,
            // The GPU was lost before its agent started, so the agent has never seen it.
            None if hold.boot == report.health.boot => hold.repair,
            None => return None,
        };
        match needed {
            RequiredGpuRepair::Reset => Some((record, GpuRepairAction::Reset)),
            RequiredGpuRepair::Restart => Some((record, GpuRepairAction::Restart)),
            RequiredGpuRepair::None | RequiredGpuRepair::Replace => None,
        }
    });
    repairable.collect()
}

/// Returns an order for those of an agent's GPUs whose backoff has passed.
fn repair_candidate(
    agent: &NodeId,
    repairable: &[(&GpuHealthRecord, GpuRepairAction)],
    now_ms: u64,
) -> Option<GpuRepairCandidate> {
    let last_ms = |record: &GpuHealthRecord| record.ordered_ms.last().copied();
    let due = |(record, _): &&(&GpuHealthRecord, GpuRepairAction)| {
        last_ms(record).is_none_or(|last_ms| now_ms.abs_diff(last_ms) >= GPU_REPAIR_BACKOFF_MS)
    };
    let due: Vec<&(&GpuHealthRecord, GpuRepairAction)> = repairable.iter().filter(due).collect();
    // Restarting the server resets all GPUs, so the most thorough repair covers the others.
    let action = due.iter().map(|(_, action)| *action).max()?;
    let gpus = due
        .iter()
        .map(|(record, _)| GpuRepairTarget {
            gpu: record.gpu.clone(),
            index: record.index,
        })
        .collect();
    let last_order_ms = due
        .iter()
        .filter_map(|(record, _)| last_ms(record))
        .max()
        .unwrap_or(0);
    Some(GpuRepairCandidate {
        last_order_ms,
        agent: agent.clone(),
        command: Command::OrderRepair {
            agent: agent.clone(),
            action,
            gpus,
        },
    })
}

/// Quarantines a GPU that has had all its orders and is still unhealthy.
fn quarantine_command(record: &GpuHealthRecord) -> Option<Command> {
    let mut hold = record.hold.clone()?;
    hold.quarantined = true;
    hold.reason = format!(
        "{MAX_REPAIRS_PER_GPU} orders within a day have not repaired it; {}",
        hold.reason
    );
    Some(Command::HoldGpu {
        agent: record.agent.clone(),
        hold,
        fell_ms: None,
    })
}

#[cfg(test)]
mod tests {
    use izar_common::health::gpu::{GpuHealthHold, GpuRepairReport};
    use izar_state::Standing;

    use super::*;
    use crate::fixture::{config, fleet, gpu};

    const NOW: u64 = 100 * 60 * 60 * 1_000;

    /// Two agents with a worker each. The GPUs of those in `repairable_gpus` are cordoned.
    struct Site {
        config: ReplicatedConfig,
        fleet: FleetView,
    }

    impl Site {
        fn new(sick: &[&str]) -> Self {
            let mut site = Self {
                config: config("m 2", "m.0@a1 m.1@a2"),
                fleet: fleet("a1 m.0 ready 0 0 0\na2 m.1 ready 0 0 0", NOW),
            };
            for agent in ["a1", "a2"] {
                site.report(agent, |report| report.health.mode = UnhealthyGpuPolicy::Act);
            }
            sick.iter().for_each(|agent| {
                site.fall_sick(agent, &format!("gpu-{agent}"), RequiredGpuRepair::Reset)
            });
            site
        }
        fn report(&mut self, agent: &str, change: impl FnOnce(&mut AgentReport)) {
            change(
                self.fleet
                    .agents
                    .get_mut(agent)
                    .unwrap()
                    .report
                    .as_mut()
                    .map(std::sync::Arc::make_mut)
                    .unwrap(),
            );
        }
        fn record(&mut self, gpu: &str) -> &mut GpuHealthRecord {
            self.config.gpus.get_mut(gpu).unwrap()
        }
        fn fall_sick(&mut self, agent: &str, id: &str, repair: RequiredGpuRepair) {
            let reason = "Xid 95".to_owned();
            let boot = String::new();
            let gpu_id: izar_common::id::GpuId = id.parse().unwrap();
            let hold = Some(GpuHealthHold {
                gpu: gpu_id.clone(),
                quarantined: false,
                reason,
                repair,
                standing: false,
                boot,
            });
            let agent_id = agent.parse().unwrap();
            let falls_ms = vec![];
            let ordered_ms = vec![];
            let record = GpuHealthRecord {
                gpu: gpu_id.clone(),
                agent: agent_id,
                hold,
                index: 5,
                falls_ms,
                ordered_ms,
            };
            self.config.gpus.insert(gpu_id, record);
            let known = AssignmentGeneration {
                life_number: self.config.life_number,
                applied: 5,
            };
            self.report(agent, |report| {
                report.generation = known;
                report.health.gpus.push(gpu(id, GpuState::Cordoned));
            });
        }
        /// Records an earlier order.
        fn ordered(&mut self, agent: &str, action: GpuRepairAction, ago_ms: u64) {
            let gpus = vec![GpuRepairTarget {
                gpu: format!("gpu-{agent}").parse().unwrap(),
                index: 5,
            }];
            let repair = OpenGpuRepair {
                id: 9,
                agent: agent.parse().unwrap(),
                action,
                gpus,
                ordered_ms: NOW - ago_ms,
            };
            self.config.repairs.insert(9, repair);
        }
        fn said(&self) -> String {
            let word = |command: &Command| match command {
                Command::OrderRepair {
                    agent,
                    action,
                    gpus,
                } => {
                    let gpus: Vec<&str> = gpus.iter().map(|target| target.gpu.as_str()).collect();
                    format!("{action} {} of {agent}", gpus.join(" "))
                }
                Command::EndRepair {
                    id,
                    outcome,
                    reason,
                } => format!("end {id} {outcome} {reason}").trim().to_owned(),
                Command::HoldGpu { hold, .. } if hold.quarantined => {
                    format!("quarantine {}: {}", hold.gpu, hold.reason)
                }
                other => panic!("{other:?}"),
            };
            let open_ms = |id| NOW - self.config.repairs[&id].ordered_ms;
            due_commands(&self.config, &self.fleet, NOW, open_ms)
                .iter()
                .map(word)
                .collect::<Vec<_>>()
                .join(", ")
        }
    }

    #[test]
    fn a_cordoned_gpu_is_reset_if_its_agent_may_repair() {
        assert_eq!(Site::new(&[]).said(), "");
        assert_eq!(Site::new(&["a2"]).said(), "reset gpu-a2 of a2");
        for mode in [UnhealthyGpuPolicy::Observe, UnhealthyGpuPolicy::Advise] {
            let mut site = Site::new(&["a2"]);
            site.report("a2", |report| report.health.mode = mode);
            assert_eq!(site.said(), "", "{mode:?}");
        }
    }

    #[test]
    fn two_servers_are_repaired_one_after_the_other() {
        let mut site = Site::new(&["a1", "a2"]);
        assert_eq!(site.said(), "reset gpu-a1 of a1");
        site.ordered("a1", GpuRepairAction::Reset, 1_000);
        assert_eq!(site.said(), "");
        site.config.repairs.clear();
        // This GPU had its turn.
        site.record("gpu-a1").ordered_ms = vec![NOW - GPU_REPAIR_BACKOFF_MS];
        assert_eq!(site.said(), "reset gpu-a2 of a2");
    }

    #[test]
    fn no_repair_takes_capacity_that_models_need() {
        let mut site = Site::new(&["a1"]);
        site.config
            .deployments
            .get_mut("m")
            .unwrap()
            .constraints
            .apart = true;
        assert_eq!(
            site.said(),
            "",
            "its worker serves and has no room elsewhere"
        );
        site.report("a1", |report| {
            report.workers[0].state = izar_common::health::WorkerState::Fenced
        });
        assert_eq!(site.said(), "reset gpu-a1 of a1", "it does not serve");
    }

    #[test]
    fn no_repair_is_ordered_where_an_operator_works_or_for_quarantined_or_unknown_gpus() {
        let mut site = Site::new(&["a1"]);
        site.config
            .cordon_states
            .insert("a1".parse().unwrap(), Standing::Cordoned);
        assert_eq!(site.said(), "");
        let mut site = Site::new(&["a1"]);
        site.record("gpu-a1").hold.as_mut().unwrap().quarantined = true;
        assert_eq!(site.said(), "");
        let mut site = Site::new(&["a1"]);
        site.record("gpu-a1").index = 6;
        assert_eq!(site.said(), "", "its agent has not heard of the hold");
        let mut site = Site::new(&["a1"]);
        site.report("a1", |report| {
            report.health.gpus[0].state = GpuState::Probation
        });
        assert_eq!(site.said(), "", "it is back");
        let mut site = Site::new(&["a1"]);
        site.report("a1", |report| {
            report.health.gpus[0].repair = RequiredGpuRepair::Replace
        });
        assert_eq!(site.said(), "", "nothing that can be ordered repairs it");
    }

    #[test]
    fn a_restart_of_the_server_repairs_all_of_its_gpus() {
        let mut site = Site::new(&["a1"]);
        site.fall_sick("a1", "gpu-b", RequiredGpuRepair::Restart);
        assert_eq!(site.said(), "restart gpu-a1 gpu-b of a1");
        // A GPU that was lost before its agent started is in no report.
        site.report("a1", |report| drop(report.health.gpus.pop()));
        assert_eq!(site.said(), "restart gpu-a1 gpu-b of a1");
        site.report("a1", |report| report.health.boot = "later".into());
        assert_eq!(
            site.said(),
            "reset gpu-a1 of a1",
            "the server was restarted since"
        );
    }

    #[test]
    fn a_gpu_waits_between_two_repairs_and_is_quarantined_after_the_second() {
        let mut site = Site::new(&["a1"]);
        site.record("gpu-a1").ordered_ms = vec![NOW - GPU_REPAIR_BACKOFF_MS + 1];
        assert_eq!(site.said(), "");
        site.record("gpu-a1").ordered_ms = vec![NOW - GPU_REPAIR_BACKOFF_MS];
        assert_eq!(site.said(), "reset gpu-a1 of a1");
        site.record("gpu-a1").ordered_ms =
            vec![NOW - 2 * GPU_REPAIR_BACKOFF_MS, NOW - GPU_REPAIR_BACKOFF_MS];
        assert_eq!(
            site.said(),
            "quarantine gpu-a1: 2 orders within a day have not repaired it; Xid 95"
        );
    }

    #[test]
    fn a_repair_ends_with_its_agents_report_or_after_a_time_limit() {
        let mut site = Site::new(&["a1"]);
        site.ordered("a1", GpuRepairAction::Reset, GPU_RESET_TIMEOUT_MS - 1);
        let ended = |id| {
            Some(GpuRepairReport {
                id,
                outcome: GpuRepairOutcome::Failed,
                reason: "in use".into(),
            })
        };
        site.report("a1", |report| report.health.last_repair = ended(8));
        assert_eq!(site.said(), "", "that was another one");
        site.report("a1", |report| report.health.last_repair = ended(9));
        assert_eq!(site.said(), "end 9 failed in use");
        site.report("a1", |report| report.health.last_repair = None);
        for (action, limit_ms, minutes) in [
            (GpuRepairAction::Reset, GPU_RESET_TIMEOUT_MS, 10),
            (GpuRepairAction::Restart, HOST_REBOOT_TIMEOUT_MS, 30),
        ] {
            site.ordered("a1", action, limit_ms);
            let expected = format!(
                "end 9 late its agent did not report the end of the {action} within {minutes} minutes"
            );
            assert_eq!(site.said(), expected);
        }
    }
}
