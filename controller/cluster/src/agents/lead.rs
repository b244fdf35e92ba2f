//! The loop of the leading controller. It proposes the plan that the planner wants, records what
//! agents find out about their GPUs, orders repairs, and closes the turns of controllers that have
//! failed and whose clients never returned.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::events;
use izar_common::health::gpu::RepairOutcome;
use izar_common::id::NodeId;
use izar_common::tasks;
use izar_common::wire::level;
use izar_scheduler::planner::rollouts::{Judge, Verdict};
use izar_scheduler::planner::{self, Times};
use izar_scheduler::{gpus, repairs};
use izar_state::command::{Command, Rejection, Reply};

use super::Inner;

/// How often the leader checks even if no event has woken it: agents become lost, and workers
/// finish retiring, merely because time passes.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The rest after a round. A large fleet always has news, and each round looks at all of it.
const PAUSE_PER_AGENT: Duration = Duration::from_micros(500);

/// After this time without a connection to a controller, its open turns are closed. By then, their
/// clients have resumed elsewhere or given up. A controller that returns earlier closes them
/// itself.
const ABANDONED: Duration = Duration::from_secs(60);

/// Open orders, and since when this leader has known them.
type Orders = BTreeMap<u64, Instant>;

/// Runs until the controller stops.
pub(super) async fn run(inner: &Inner) {
    let mut leadership = inner.raft.leadership();
    let mut config = inner.raft.config();
    let (mut leader_since_ms, mut orders) = (None, Orders::new());
    let mut judge = Judge::default();
    loop {
        let here = leadership.borrow_and_update().here;
        leader_since_ms = if here {
            // The clock may have gone back.
            Some(wall_ms().min(leader_since_ms.unwrap_or(u64::MAX)))
        } else {
            None
        };
        if let Some(leader_since_ms) = leader_since_ms {
            let config = config.borrow_and_update().clone();
            let fleet = inner.roster.fleet();
            let pause = PAUSE_PER_AGENT * fleet.agents.len() as u32;
            let times = Times {
                now_ms: wall_ms(),
                leader_since_ms,
            };
            let can_record = inner
                .raft
                .state()
                .read(|state| state.level() >= level::FOURTH);
            let (verdicts, wanted);
            (judge, verdicts, wanted) = tasks::blocking(move || {
                let verdicts = can_record.then(|| judge.decide(&config, &fleet, times.now_ms));
                (judge, verdicts, planner::plan(&config, &fleet, times))
            })
            .await;
            record_rollouts(inner, verdicts.unwrap_or_default()).await;
            if let Some(plan) = wanted {
                propose(inner, plan).await;
            }
            super::sleep::unload_unused(inner).await;
            close_abandoned(inner).await;
            note_gpus(inner).await;
            repair_gpus(inner, &mut orders).await;
            tokio::time::sleep(pause).await;
        } else {
            orders.clear();
            judge = Judge::default();
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            changed = config.changed(), if here => if changed.is_err() { return },
            () = inner.roster.moved.notified(), if here => {}
            () = tokio::time::sleep(LOOK_EVERY), if here => {}
        }
    }
}

async fn propose(inner: &Inner, plan: izar_state::Plan) {
    let (version, workers) = (plan.version, plan.workers.len());
    match inner
        .raft
        .propose(Command::SetPlan {
            based_on: version - 1,
            plan,
        })
        .await
    {
        Ok(Reply::Done) => log::info!(version, workers; "plan changed"),
        // Another change came first; the next round starts from it.
        Ok(Reply::Rejected(Rejection::OutdatedPlan)) => {}
        Ok(Reply::Rejected(rejection)) => {
            log::error!(version, rejection:%; "the state refused the plan")
        }
        Err(unavailable) => {
            log::debug!(version, reason = unavailable.reason; "the plan was not committed")
        }
    }
}

/// After any failure, the next round decides again.
async fn record_rollouts(inner: &Inner, verdicts: Vec<Verdict>) {
    for (deployment, rollout) in verdicts {
        let failure = rollout.as_ref().and_then(|rollout| rollout.failure.clone());
        let command = Command::set_rollout(deployment.clone(), rollout);
        if !matches!(inner.raft.propose(command).await, Ok(Reply::Done)) {
            return;
        }
        if let Some(failure) = failure {
            log::warn!(deployment:%, reverted = failure.is_reverted; "the workers of a changed deployment cannot start");
        }
    }
}

/// Records what agents report about their GPUs, and releases those that are healthy again.
async fn note_gpus(inner: &Inner) {
    let notes = gpus::notes(&inner.raft.config().borrow().clone(), &inner.roster.fleet());
    for command in notes {
        let (gpu, held) = match &command {
            Command::HoldGpu { hold, .. } => (hold.gpu.clone(), true),
            Command::ReleaseGpu { gpu, .. } => (gpu.clone(), false),
            other => unreachable!("no note of a GPU: {other:?}"),
        };
        match inner.raft.propose(command).await {
            Ok(Reply::Done) => log::info!(gpu:%, held; "the record of a GPU changed"),
            Ok(Reply::Rejected(rejection)) => {
                log::warn!(gpu:%, rejection:%; "the state refused the record of a GPU")
            }
            Err(unavailable) => {
                log::debug!(gpu:%, reason = unavailable.reason; "the record of a GPU was not committed")
            }
        }
    }
}

/// Orders GPU repairs where they are allowed, and closes those that have ended.
async fn repair_gpus(inner: &Inner, orders: &mut Orders) {
    let config = inner.raft.config().borrow().clone();
    orders.retain(|id, _| config.repairs.contains_key(id));
    for id in config.repairs.keys() {
        orders.entry(*id).or_insert_with(Instant::now);
    }
    let open_ms = |id| {
        orders
            .get(&id)
            .map_or(0, |since| since.elapsed().as_millis() as u64)
    };
    for command in repairs::commands(&config, &inner.roster.fleet(), wall_ms(), open_ms) {
        match inner.raft.propose(command.clone()).await {
            Ok(Reply::Done) => {}
            // Something has changed since this leader looked; the next round starts from there.
            Ok(Reply::Rejected(rejection)) => {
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
                    inner.count_repair(repair.action, outcome);
                }
                match outcome {
                    RepairOutcome::Done => log::info!(id, reason; "GPU repair done"),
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

async fn close_abandoned(inner: &Inner) {
    let open = |node: &NodeId| inner.raft.state().read(|state| state.open_turns_of(node));
    for (node, turns) in abandoned(inner.raft.away(), open) {
        let command = Command::CloseOrphans {
            node: node.clone(),
            before_incarnation: u64::MAX,
        };
        match inner.raft.propose(command).await {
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
fn abandoned(
    away: Vec<(NodeId, Duration)>,
    open: impl Fn(&NodeId) -> usize,
) -> Vec<(NodeId, usize)> {
    let long = away.into_iter().filter(|(_, away)| *away >= ABANDONED);
    long.map(|(node, _)| (open(&node), node))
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
            (node("c1"), ABANDONED),
            (node("c2"), ABANDONED / 2),
            (node("c3"), 2 * ABANDONED),
        ];
        let open = |id: &NodeId| if *id == node("c3") { 0 } else { 7 };
        assert_eq!(abandoned(away, open), [(node("c1"), 7)]);
    }
}
