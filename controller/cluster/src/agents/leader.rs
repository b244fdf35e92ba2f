//! The loop of the leading controller. It proposes the plan that the planner wants, records what
//! agents find out about their GPUs, orders repairs, and closes the turns of controllers that have
//! failed and whose clients never returned.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::events;
use izar_common::health::gpu::GpuRepairOutcome;
use izar_common::id::NodeId;
use izar_common::tasks;
use izar_scheduler::planner::rollouts::{BlockedRolloutTracker, RolloutUpdate};
use izar_scheduler::planner::{self, PlannerTimestamps};
use izar_scheduler::{gpu_health, repairs};
use izar_state::command::{Command, CommandRejection, CommandReply};

use super::AgentPoolShared;

/// How often the leader checks even if no event has woken it: agents become lost, and workers
/// finish retiring, merely because time passes.
const PLACEMENT_RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a round, for each agent. A large fleet always has changes, and each round examines the whole fleet.
const PLACEMENT_RECONCILE_PAUSE_PER_AGENT: Duration = Duration::from_micros(500);

/// After this time without a connection to a controller, its open turns are closed. By then, their
/// clients have resumed elsewhere or given up. A controller that returns earlier closes them
/// itself.
const ABANDONED_TURN_TIMEOUT: Duration = Duration::from_secs(60);

/// The open GPU repairs by id, and when this leader first saw each.
type GpuRepairFirstSeenTimes = BTreeMap<u64, Instant>;

/// Runs until the controller stops.
pub(super) async fn run(shared: &AgentPoolShared) {
    let mut leadership = shared.raft.leadership();
    let mut config = shared.raft.config();
    let mut leader_since_ms = None;
    let mut repair_times = GpuRepairFirstSeenTimes::new();
    let mut rollout_monitor = BlockedRolloutTracker::default();
    loop {
        let is_leader = leadership.borrow_and_update().is_leader;
        leader_since_ms = if is_leader {
            // The clock may have gone back.
            Some(wall_ms().min(leader_since_ms.unwrap_or(u64::MAX)))
        } else {
            None
        };
        if let Some(leader_since_ms) = leader_since_ms {
            let config = config.borrow_and_update().clone();
            let fleet = shared.registry.fleet();
            let pause = PLACEMENT_RECONCILE_PAUSE_PER_AGENT * fleet.agents.len() as u32;
            let times = PlannerTimestamps {
                now_ms: wall_ms(),
                leader_since_ms,
            };
            let (rollout_updates, new_plan);
            (rollout_monitor, rollout_updates, new_plan) = tasks::blocking(move || {
                let rollout_updates = rollout_monitor.updates(&config, &fleet, times.now_ms);
                (
                    rollout_monitor,
                    rollout_updates,
                    planner::next_plan(&config, &fleet, times),
                )
            })
            .await;
            record_rollouts(shared, rollout_updates).await;
            if let Some(plan) = new_plan {
                propose_plan(shared, plan).await;
            }
            super::sleep::unload_idle_deployments(shared).await;
            close_abandoned_turns(shared).await;
            record_gpu_health(shared).await;
            repair_gpus(shared, &mut repair_times).await;
            tokio::time::sleep(pause).await;
        } else {
            repair_times.clear();
            rollout_monitor = BlockedRolloutTracker::default();
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            changed = config.changed(), if is_leader => if changed.is_err() { return },
            () = shared.registry.fleet_changed.notified(), if is_leader => {}
            () = tokio::time::sleep(PLACEMENT_RECONCILE_INTERVAL), if is_leader => {}
        }
    }
}

async fn propose_plan(shared: &AgentPoolShared, plan: izar_state::PlacementPlan) {
    let version = plan.version;
    let workers = plan.workers.len();
    match shared
        .raft
        .propose(Command::SetPlan {
            based_on: version - 1,
            plan,
        })
        .await
    {
        Ok(CommandReply::Done) => log::info!(version, workers; "plan changed"),
        // Another change came first; the next round starts from it.
        Ok(CommandReply::Rejected(CommandRejection::OutdatedPlan)) => {}
        Ok(CommandReply::Rejected(rejection)) => {
            log::error!(version, rejection:%; "the state refused the plan")
        }
        Err(unavailable) => {
            log::debug!(version, reason = unavailable.reason; "the plan was not committed")
        }
    }
}

/// After any failure, the next round decides again.
async fn record_rollouts(shared: &AgentPoolShared, updates: Vec<RolloutUpdate>) {
    for (deployment, rollout) in updates {
        let failure = rollout.as_ref().and_then(|rollout| rollout.failure.clone());
        let command = Command::set_rollout(deployment.clone(), rollout);
        if !matches!(shared.raft.propose(command).await, Ok(CommandReply::Done)) {
            return;
        }
        if let Some(failure) = failure {
            log::warn!(deployment:%, reverted = failure.is_reverted; "the workers of a changed deployment cannot start");
        }
    }
}

/// Records what agents report about their GPUs, and releases those that are healthy again.
async fn record_gpu_health(shared: &AgentPoolShared) {
    let commands = gpu_health::reconcile_records(
        &shared.raft.config().borrow().clone(),
        &shared.registry.fleet(),
    );
    for command in commands {
        let (gpu, is_held) = match &command {
            Command::HoldGpu { hold, .. } => (hold.gpu.clone(), true),
            Command::ReleaseGpu { gpu, .. } => (gpu.clone(), false),
            other => unreachable!("no note of a GPU: {other:?}"),
        };
        match shared.raft.propose(command).await {
            Ok(CommandReply::Done) => {
                log::info!(gpu:%, held = is_held; "the record of a GPU changed")
            }
            Ok(CommandReply::Rejected(rejection)) => {
                log::warn!(gpu:%, rejection:%; "the state refused the record of a GPU")
            }
            Err(unavailable) => {
                log::debug!(gpu:%, reason = unavailable.reason; "the record of a GPU was not committed")
            }
        }
    }
}

/// Orders GPU repairs where they are allowed, and closes those that have ended.
async fn repair_gpus(shared: &AgentPoolShared, repair_times: &mut GpuRepairFirstSeenTimes) {
    let config = shared.raft.config().borrow().clone();
    repair_times.retain(|id, _| config.repairs.contains_key(id));
    for id in config.repairs.keys() {
        repair_times.entry(*id).or_insert_with(Instant::now);
    }
    let open_ms = |id| {
        repair_times
            .get(&id)
            .map_or(0, |since| since.elapsed().as_millis() as u64)
    };
    for command in repairs::due_commands(&config, &shared.registry.fleet(), wall_ms(), open_ms) {
        match shared.raft.propose(command.clone()).await {
            Ok(CommandReply::Done) => {}
            // The state has changed since this leader read it; the next round starts from the new state.
            Ok(CommandReply::Rejected(rejection)) => {
                log::info!(rejection:%; "GPU repair refused");
                continue;
            }
            Err(unavailable) => {
                log::debug!(reason = unavailable.reason; "GPU repair not committed");
                continue;
            }
        }
        match command {
            Command::OrderRepair {
                agent,
                action,
                gpus,
            } => {
                log::info!(agent:%, action:%, gpus = gpus.len(); "GPU repair ordered");
            }
            Command::EndRepair {
                id,
                outcome,
                reason,
            } => {
                if let Some(repair) = config.repairs.get(&id) {
                    shared.count_repair(repair.action, outcome);
                }
                match outcome {
                    GpuRepairOutcome::Done => log::info!(id, reason; "GPU repair done"),
                    _ => {
                        log::warn!(message_id = events::GPU_REPAIR_FAILED, id, outcome:%, reason; "GPU repair failed")
                    }
                }
            }
            Command::HoldGpu { hold, .. } => {
                log::warn!(message_id = events::GPU_STOPPED, gpu:% = hold.gpu, reason = hold.reason; "quarantined a GPU that repairs did not help");
            }
            other => unreachable!("not a GPU repair: {other:?}"),
        }
    }
}

async fn close_abandoned_turns(shared: &AgentPoolShared) {
    let count_open_turns = |node: &NodeId| {
        shared
            .raft
            .state()
            .read(|state| state.open_turn_count_of(node))
    };
    for (node, turns) in find_lost_controllers(shared.raft.unreachable_peers(), count_open_turns) {
        let command = Command::CloseOrphans {
            node: node.clone(),
            before_incarnation: u64::MAX,
        };
        match shared.raft.propose(command).await {
            Ok(_) => {
                log::info!(controller:% = node, turns; "closed the turns of a lost controller as abandoned")
            }
            Err(unavailable) => {
                log::debug!(reason = unavailable.reason; "cannot close abandoned turns without a quorum")
            }
        }
    }
}

/// Returns the controllers whose turns must be closed, and how many each has.
fn find_lost_controllers(
    disconnected: Vec<(NodeId, Duration)>,
    count_open_turns: impl Fn(&NodeId) -> usize,
) -> Vec<(NodeId, usize)> {
    let lost = disconnected
        .into_iter()
        .filter(|(_, disconnected_for)| *disconnected_for >= ABANDONED_TURN_TIMEOUT);
    lost.map(|(node, _)| (count_open_turns(&node), node))
        .filter(|(turns, _)| *turns > 0)
        .map(|(turns, node)| (node, turns))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_turns_of_long_lost_controllers_are_closed() {
        let node = |name: &str| name.parse::<NodeId>().unwrap();
        let away = vec![
            (node("c1"), ABANDONED_TURN_TIMEOUT),
            (node("c2"), ABANDONED_TURN_TIMEOUT / 2),
            (node("c3"), 2 * ABANDONED_TURN_TIMEOUT),
        ];
        let open = |id: &NodeId| if *id == node("c3") { 0 } else { 7 };
        assert_eq!(find_lost_controllers(away, open), [(node("c1"), 7)]);
    }
}
