//! Begins a new life of the cluster: after a restore, a state continues without the log that it came from.
//!
//! The result depends on the state alone, so all members that are restored from one file begin with the same rows.
//! Agents follow the higher life number, and whatever controllers of the old life still propose is refused. Open turns
//! are closed, because nothing computes them any more, and so are GPU repairs. A site with a partner must catch up with
//! it first (`sites`). Pure.

use izar_common::clock::Hlc;
use izar_common::health::gpu;

use crate::base::journal::ApplyJournal;
use crate::base::trail::AuditFrameBuffer;
use crate::turns::{TurnEndReportEffect, TurnOutcome};
use crate::{AuditEvent, ReplicatedState};

/// Starts of one controller within a life: far more than can happen.
const MAX_CONTROLLER_STARTS_PER_SITE_LIFE: u64 = 1 << 20;
/// Entries of one life: 10,000 a second for three years. A life begins above every index of the
/// lives before it, because a member that was left over from one is responsible for whatever it
/// committed, up to that index (`raft/rebuild`). One backup can begin several lives, so their
/// indices depend on the number of the life and not only on the backup.
pub const RAFT_INDEXES_PER_SITE_LIFE: u64 = 1 << 40;
/// Elections within one life: one every 200 ms for 27 years.
pub const MAX_RAFT_TERMS_PER_SITE_LIFE: u64 = 1 << 32;
/// The highest number of a life, so that indices, starts and terms stay far from overflowing.
pub const MAX_SITE_LIFE_NUMBER: u64 = 1 << 23;

/// The values that a new life begins with, apart from the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredSiteStartValues {
    /// The index that the state now has; no log contains it.
    pub applied_index: u64,
    /// The starts of every controller are counted from here, so that none has a number that was
    /// used in an old life.
    pub starts: u64,
    /// Turns that were closed as abandoned.
    pub abandoned_turns: usize,
    /// Records for the audit trail, in order.
    pub audit: AuditFrameBuffer,
}

impl ReplicatedState {
    /// Begins the life with `life_number`, which must be higher than the state's own, and `MAX_SITE_LIFE_NUMBER` at most.
    pub fn begin_life(&mut self, life_number: u64) -> RestoredSiteStartValues {
        assert!(
            life_number > self.head.life_number,
            "a new life has a new number"
        );
        assert!(
            life_number <= MAX_SITE_LIFE_NUMBER,
            "the number of a life has a limit"
        );
        let old_index = self.applied_index;
        self.applied_index = (life_number - 1).max(old_index / RAFT_INDEXES_PER_SITE_LIFE + 1)
            * RAFT_INDEXES_PER_SITE_LIFE;
        let now = self.clamp_future_time(Hlc(self.head.latest_change_time.0 + 1));
        let mut journal = ApplyJournal::new(self.applied_index, now, self.head.latest_change_time);
        let open_turns = self.turns.open_turn_ids();
        for turn in &open_turns {
            self.close_turn(
                &mut journal,
                *turn,
                TurnOutcome::Abandoned,
                TurnEndReportEffect::First,
            )
            .expect("the turn is open");
        }
        // The agents that carry out these repairs belong to the old life.
        for id in self.config.repairs.keys().copied().collect::<Vec<_>>() {
            self.end_repair(
                &mut journal,
                id,
                gpu::GpuRepairOutcome::Unknown,
                "a new life of the cluster began",
            )
            .expect("it is open");
        }
        // Controllers may run other versions now; each reports its own when it starts.
        self.cluster.programs.clear();
        // The configuration names the controllers of the new life.
        self.config.members = None;
        self.begin_usage_gap(&mut journal);
        self.end_life();
        self.audit(
            &mut journal,
            AuditEvent::ClusterRebuilt {
                incarnation: life_number,
                applied: old_index,
            },
        );
        let starts = (life_number - 1).max(
            self.cluster.proposer_sessions.newest_incarnation()
                / MAX_CONTROLLER_STARTS_PER_SITE_LIFE
                + 1,
        ) * MAX_CONTROLLER_STARTS_PER_SITE_LIFE;
        self.cluster.proposer_sessions.fence_below(starts);
        self.head.life_number = life_number;
        self.head.latest_change_time = journal.change_time;
        self.head.config_index = journal.index;
        self.head.compactable_index = journal.index;
        RestoredSiteStartValues {
            applied_index: self.applied_index,
            starts,
            abandoned_turns: open_turns.len(),
            audit: journal.output.audit,
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_common::id::{GpuId, NodeId, TurnId};

    use super::*;
    use crate::base::journal::CommandReply;
    use crate::command::{Command, CommandBatch};
    use crate::deployments::repairs::GpuRepairTarget;
    use crate::fixture::{open_turn_write, two_turn_writes};
    use crate::turns::ControllerIncarnation;

    /// A state with closed turns and an open one.
    fn lived() -> ReplicatedState {
        let mut state = ReplicatedState::new("east".parse().unwrap());
        two_turn_writes(&mut state);
        open_turn_write(&mut state, 99);
        state
    }

    #[test]
    fn every_member_begins_a_new_life_with_the_same_state() {
        let mut one = lived();
        let mut other = lived();
        let incarnation = one.life_number();
        let applied = one.applied_index();
        let audit = one.audit_seq();
        let new_life = one.begin_life(incarnation + 1);
        assert_eq!(other.begin_life(incarnation + 1), new_life);
        assert_eq!(one.digest(), other.digest());
        assert_eq!(
            (one.life_number(), one.applied_index()),
            (incarnation + 1, RAFT_INDEXES_PER_SITE_LIFE)
        );
        assert_eq!(one.config_snapshot().life_number, incarnation + 1);
        assert_eq!(
            (new_life.applied_index, one.compactable_index()),
            (RAFT_INDEXES_PER_SITE_LIFE, RAFT_INDEXES_PER_SITE_LIFE)
        );
        assert_eq!(
            one.begin_life(incarnation + 2).applied_index,
            2 * RAFT_INDEXES_PER_SITE_LIFE
        );
        let mut one = lived();
        one.begin_life(incarnation + 1);
        let seqs: Vec<u64> = new_life
            .audit
            .decoded()
            .iter()
            .map(|record| record.seq)
            .collect();
        assert_eq!(
            seqs,
            (audit + 1..=one.audit_seq()).collect::<Vec<_>>(),
            "the trail has no gap"
        );
        let last = &new_life.audit.decoded().pop().unwrap().what;
        assert_eq!(
            *last,
            AuditEvent::ClusterRebuilt {
                incarnation: incarnation + 1,
                applied
            }
        );
    }

    #[test]
    fn lives_that_begin_from_one_state_share_no_index_and_no_start() {
        let lives = [2, 3, MAX_SITE_LIFE_NUMBER].map(|incarnation| lived().begin_life(incarnation));
        for (one, next) in lives.iter().zip(&lives[1..]) {
            assert!(
                one.applied_index + RAFT_INDEXES_PER_SITE_LIFE <= next.applied_index
                    && one.starts + MAX_CONTROLLER_STARTS_PER_SITE_LIFE <= next.starts,
                "{one:?} {next:?}"
            );
        }
        assert_eq!(
            (lives[0].applied_index, lives[0].starts),
            (
                RAFT_INDEXES_PER_SITE_LIFE,
                MAX_CONTROLLER_STARTS_PER_SITE_LIFE
            ),
            "the second life begins where the first one can end"
        );
    }

    #[test]
    fn open_turns_are_closed_as_abandoned_and_closed_ones_stay() {
        let mut state = lived();
        let open = state.open_turn_count();
        let all = state.turns().count();
        assert!(open > 0 && all > open);
        let new_life = state.begin_life(2);
        assert_eq!(
            (
                new_life.abandoned_turns,
                state.open_turn_count(),
                state.turns().count()
            ),
            (open, 0, all)
        );
        let (_, outcome) = state.turn(&TurnId(99)).unwrap().closed.clone().unwrap();
        assert_eq!(outcome, TurnOutcome::Abandoned);
    }

    #[test]
    fn orders_for_gpus_end_with_their_life_and_holds_remain() {
        let mut state = lived();
        let agent: NodeId = "a1".parse().unwrap();
        let id: GpuId = "gpu-1".parse().unwrap();
        let origin = ControllerIncarnation {
            node: "c1".parse().unwrap(),
            incarnation: state.cluster.proposer_sessions.newest_incarnation() + 1,
        };
        let reason = "Xid 95".into();
        let boot = "b".into();
        let repair = gpu::RequiredGpuRepair::Reset;
        let hold = gpu::GpuHealthHold {
            gpu: id.clone(),
            quarantined: false,
            reason,
            repair,
            standing: false,
            boot,
        };
        let gpus = vec![GpuRepairTarget {
            gpu: id.clone(),
            index: state.applied_index() + 1,
        }];
        let orders = [
            Command::HoldGpu {
                agent: agent.clone(),
                hold,
                fell_ms: None,
            },
            Command::OrderRepair {
                agent,
                action: gpu::GpuRepairAction::Reset,
                gpus,
            },
        ];
        for (seq, command) in orders.into_iter().enumerate() {
            let origin = origin.clone();
            let seq = seq as u64 + 1;
            let batch = CommandBatch {
                origin,
                seq,
                oldest_in_flight_seq: 1,
                proposed_at: Hlc::default(),
                commands: vec![command],
            };
            assert_eq!(
                state.apply(state.applied_index() + 1, &batch).replies,
                [CommandReply::Done]
            );
        }
        assert_eq!(state.config_snapshot().repairs.len(), 1);
        state.begin_life(2);
        let config = state.config_snapshot();
        assert!(
            config.repairs.is_empty() && config.gpus[&id].hold.is_some(),
            "{config:?}"
        );
    }

    #[test]
    fn proposals_of_the_old_life_are_refused_and_those_of_the_new_one_count() {
        let mut state = lived();
        let seen = state.cluster.proposer_sessions.newest_incarnation();
        let new_life = state.begin_life(2);
        let node: NodeId = "c1".parse().unwrap();
        let mut proposed = |incarnation| {
            let origin = ControllerIncarnation {
                node: node.clone(),
                incarnation,
            };
            let batch = CommandBatch {
                origin,
                seq: 1,
                oldest_in_flight_seq: 1,
                proposed_at: Hlc::default(),
                commands: Vec::new(),
            };
            state.apply(state.applied_index() + 1, &batch).is_ignored
        };
        assert!(
            proposed(seen) && proposed(seen + 1000),
            "starts that the backup does not know are refused as well"
        );
        assert!(!proposed(new_life.starts + 1));
    }
}
