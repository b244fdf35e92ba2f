//! Whatever leaders propose and in whatever order, the budget holds and an agent has one order at a
//! time.

use izar_common::clock::Hlc;
use izar_common::health::gpu::RequiredGpuRepair;
use izar_common::id::Hash;
use izar_common::wire::agent::EngineOptions;
use proptest::prelude::*;

use super::*;
use crate::base::journal::CommandReply;
use crate::command::{Command, CommandBatch};
use crate::deployments::plan::WorkerPlacement;
use crate::turns::ControllerIncarnation;

const HOUR_MS: u64 = 60 * 60 * 1_000;

/// A state, the index of its last entry, the time, and the number of batches from each of two
/// leaders.
struct Site {
    state: ReplicatedState,
    index: u64,
    now_ms: u64,
    proposed: [u64; 2],
}

fn agent(number: usize) -> NodeId {
    format!("a{number}").parse().unwrap()
}

/// Each agent has one GPU.
fn gpu(number: usize) -> GpuId {
    format!("gpu-{number}").parse().unwrap()
}

impl Site {
    fn new(agents: usize) -> Self {
        let mut site = Self {
            state: ReplicatedState::new("east".parse().unwrap()),
            index: 0,
            now_ms: 100 * HOUR_MS,
            proposed: [0; 2],
        };
        site.plan(agents);
        site
    }
    fn propose(&mut self, leader: usize, command: Command) -> CommandReply {
        self.index += 1;
        self.proposed[leader] += 1;
        let origin = ControllerIncarnation {
            node: format!("c{leader}").parse().unwrap(),
            incarnation: 1,
        };
        let seq = self.proposed[leader];
        let proposed_at = Hlc::from_ms(self.now_ms);
        let batch = CommandBatch {
            origin,
            seq,
            oldest_in_flight_seq: 0,
            proposed_at,
            commands: vec![command],
        };
        self.state.apply(self.index, &batch).replies.remove(0)
    }
    /// Plans a worker on each of this many agents.
    fn plan(&mut self, agents: usize) {
        let place = |number| WorkerPlacement {
            deployment: "m".parse().unwrap(),
            agent: agent(number),
            revision: Hash([1; 32]),
            engine: EngineOptions::default(),
            retiring_ms: None,
        };
        let workers = (0..agents)
            .map(|number| (format!("m.{number}").parse().unwrap(), place(number)))
            .collect();
        let based_on = self.state.config.plan.version;
        assert_eq!(
            self.propose(
                0,
                Command::SetPlan {
                    based_on,
                    plan: PlacementPlan {
                        version: 0,
                        workers
                    }
                }
            ),
            CommandReply::Done
        );
    }
    fn hold(&mut self, number: usize, quarantined: bool) {
        let reason = "Xid 95".into();
        let boot = "b".into();
        let repair = RequiredGpuRepair::Reset;
        let hold = GpuHealthHold {
            gpu: gpu(number),
            quarantined,
            reason,
            repair,
            standing: false,
            boot,
        };
        self.propose(
            0,
            Command::HoldGpu {
                agent: agent(number),
                hold,
                fell_ms: None,
            },
        );
    }
    fn order(&mut self, leader: usize, number: usize) -> CommandReply {
        let index = self
            .state
            .config
            .gpus
            .get(&gpu(number))
            .map_or(0, |record| record.index);
        let gpus = vec![GpuRepairTarget {
            gpu: gpu(number),
            index,
        }];
        self.propose(
            leader,
            Command::OrderRepair {
                agent: agent(number),
                action: GpuRepairAction::Reset,
                gpus,
            },
        )
    }
    fn end(&mut self, id: u64, outcome: GpuRepairOutcome) -> CommandReply {
        self.propose(
            0,
            Command::EndRepair {
                id,
                outcome,
                reason: "so it was".into(),
            },
        )
    }
    fn held(&self, number: usize) -> Option<bool> {
        Some(
            self.state
                .config
                .gpus
                .get(&gpu(number))?
                .hold
                .as_ref()?
                .quarantined,
        )
    }
    fn open(&self) -> Vec<u64> {
        self.state.config.repairs.keys().copied().collect()
    }
}

proptest! {
    #[test]
    fn the_budget_holds_whoever_proposes_and_an_agent_has_one_order_at_a_time(
        agents in 1..40_usize,
        steps in prop::collection::vec((0..6_u8, 0..40_usize, 0..2_usize), 1..200),
    ) {
        let mut site = Site::new(agents);
        let mut last = 0;
        for (what, number, leader) in steps {
            let outcome = GpuRepairOutcome::ALL[number % GpuRepairOutcome::ALL.len()];
            match what {
                // The leaders alternate, and each repeatedly orders what it thinks is right.
                0 | 1 => if site.order(leader, number) == CommandReply::Done {
                    let id = *site.open().last().unwrap();
                    prop_assert!(id > last, "ids grow");
                    last = id;
                },
                2 => site.hold(number, false),
                3 => {
                    let open = site.open();
                    if let Some(id) = open.get(number % open.len().max(1)) {
                        prop_assert_eq!(site.end(*id, outcome), CommandReply::Done);
                    }
                }
                4 => drop(site.propose(leader, Command::ReleaseGpu { gpu: gpu(number), reason: "r".into(), operator: true })),
                _ => site.now_ms += HOUR_MS,
            }
            let under: BTreeSet<NodeId> = site.state.config.repairs.values().map(|repair| repair.agent.clone()).collect();
            prop_assert_eq!(under.len(), site.open().len(), "one order for each agent");
            let all = (0..agents).map(agent).chain(under.iter().cloned()).collect::<BTreeSet<_>>().len();
            prop_assert!(under.len() <= (all / 10).max(1), "{} of {}", under.len(), all);
            let lately = |record: &crate::deployments::gpus::GpuHealthRecord| {
                record.ordered_ms.iter().filter(|at| site.now_ms - **at < GPU_REPAIR_WINDOW_MS).count()
            };
            prop_assert!(site.state.config.gpus.values().all(|record| lately(record) <= MAX_REPAIRS_PER_GPU));
        }
    }
}

#[test]
fn the_budget_is_a_tenth_of_the_agents_but_at_least_one() {
    for (agents, expected) in [(1, 1), (19, 1), (20, 2), (39, 3)] {
        let mut site = Site::new(agents);
        (0..agents).for_each(|number| site.hold(number, false));
        let done = (0..agents)
            .filter(|number| site.order(0, *number) == CommandReply::Done)
            .count();
        assert_eq!(done, expected, "{agents} agents");
        assert!(!site.state.config_snapshot().has_repair_budget());
        let first = site.open()[0];
        assert_eq!(
            site.end(first, GpuRepairOutcome::Failed),
            CommandReply::Done
        );
        assert_eq!(site.order(1, agents - 1), CommandReply::Done, "room again");
    }
}

#[test]
fn a_gpu_that_is_not_held_as_expected_is_not_repaired() {
    let mut site = Site::new(2);
    let refused = |rejection| CommandReply::Rejected(rejection);
    assert_eq!(
        site.order(0, 0),
        refused(CommandRejection::HeldOtherwise(gpu(0)))
    );
    site.hold(0, true);
    assert_eq!(
        site.order(0, 0),
        refused(CommandRejection::HeldOtherwise(gpu(0))),
        "only an operator can release it from quarantine"
    );
    site.hold(1, false);
    let old = vec![GpuRepairTarget {
        gpu: gpu(1),
        index: 1,
    }];
    let order = Command::OrderRepair {
        agent: agent(1),
        action: GpuRepairAction::Reset,
        gpus: old,
    };
    assert_eq!(
        site.propose(0, order),
        refused(CommandRejection::HeldOtherwise(gpu(1))),
        "it was held again since"
    );
    assert_eq!(site.order(0, 1), CommandReply::Done);
    assert_eq!(
        site.order(1, 1),
        refused(CommandRejection::BudgetSpent),
        "the next leader orders it again"
    );
    assert_eq!(
        site.end(7_000, GpuRepairOutcome::Done),
        refused(CommandRejection::UnknownRepair(7_000))
    );
}

#[test]
fn a_gpu_is_not_repaired_again_after_two_orders_within_a_day() {
    let mut site = Site::new(1);
    site.hold(0, false);
    for _ in 0..MAX_REPAIRS_PER_GPU {
        assert_eq!(site.order(0, 0), CommandReply::Done);
        let id = site.open()[0];
        site.end(id, GpuRepairOutcome::Unknown);
    }
    assert_eq!(
        site.order(0, 0),
        CommandReply::Rejected(CommandRejection::TooOften(gpu(0)))
    );
    site.now_ms += 25 * HOUR_MS;
    assert_eq!(site.order(0, 0), CommandReply::Done);
}

#[test]
fn the_outcome_of_a_repair_releases_keeps_or_quarantines_the_gpu() {
    for (outcome, expected) in [
        (GpuRepairOutcome::Done, None),
        (GpuRepairOutcome::Failed, Some(false)),
        (GpuRepairOutcome::Unknown, Some(false)),
        (GpuRepairOutcome::Wrong, Some(false)),
        (GpuRepairOutcome::Late, Some(true)),
    ] {
        let mut site = Site::new(1);
        site.hold(0, false);
        site.order(0, 0);
        let id = site.open()[0];
        assert_eq!(site.end(id, outcome), CommandReply::Done);
        assert_eq!(site.held(0), expected, "{outcome}");
        assert_eq!(
            site.end(id, outcome),
            CommandReply::Rejected(CommandRejection::UnknownRepair(id)),
            "it ends once"
        );
    }
    // If the GPU got worse during the repair, it stays held.
    let mut site = Site::new(1);
    site.hold(0, false);
    site.order(0, 0);
    site.hold(0, true);
    let id = site.open()[0];
    site.end(id, GpuRepairOutcome::Done);
    assert_eq!(site.held(0), Some(true));
}

#[test]
fn open_repairs_survive_a_restart() {
    let mut site = Site::new(1);
    site.hold(0, false);
    site.order(0, 0);
    let rows = site.state.rows().map(|row| row.value);
    let read =
        ReplicatedState::from_rows("east".parse().unwrap(), site.state.applied_index(), rows)
            .unwrap();
    assert_eq!(
        (read.digest(), &read.config.repairs),
        (site.state.digest(), &site.state.config.repairs)
    );
}
