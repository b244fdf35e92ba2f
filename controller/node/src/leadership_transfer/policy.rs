//! Decides whether a member is fit to lead, and whether a leader should transfer leadership. Pure.
//!
//! A leader transfers only to a member that is clearly better, so a fault or a load that all share moves nothing. Time
//! is counted in checks, because a process that gets no CPU is late with those too.

use std::collections::VecDeque;
use std::fmt;

use izar_common::id::NodeId;
use izar_consensus::raft::ApplyProgress;
use izar_consensus::raft::reports::LeaderFitness;

/// A member is slow if it lags by more than this. It then declines leadership for `SLOW_MEMBER_PENALTY_CHECKS`.
const SLOW_MEMBER_LAG: LeaderFitnessLagThreshold = LeaderFitnessLagThreshold {
    apply_checks: 1,
    flush_checks: 10,
};
const SLOW_MEMBER_PENALTY_CHECKS: u64 = 10;
/// A leader is stuck if it lags by more than this.
const STUCK_LEADER_LAG: LeaderFitnessLagThreshold = LeaderFitnessLagThreshold {
    apply_checks: 3,
    flush_checks: 20,
};
/// A leader transfers leadership if it was stuck in this many of the last 32 checks. A failing disk catches up now and
/// then.
const STUCK_CHECKS_BEFORE_LEADER_TRANSFER: u32 = 8;
/// Checks in a row in which another member must be better connected than the leader. Members notice a lost connection
/// some seconds apart.
const ISOLATED_CHECKS_BEFORE_LEADER_TRANSFER: u32 = 10;
/// After a transfer attempt, a member makes no other for this many checks, and declines leadership for twice as many.
/// Each further attempt doubles both, which slows a fault that follows the leader around.
const MIN_LEADER_TRANSFER_BACKOFF_CHECKS: u64 = 10;
const MAX_LEADER_TRANSFER_BACKOFF_CHECKS: u64 = 160;
/// The backoff starts over if the last attempt was this many checks ago.
const LEADER_TRANSFER_BACKOFF_RESET_CHECKS: u64 = 600;

/// Another voter, and the fitness that it reports.
#[derive(Debug, Clone)]
pub struct VoterFitness {
    pub node: NodeId,
    pub fitness: LeaderFitness,
}

/// Why to transfer leadership, and the candidates to choose from.
#[derive(Debug)]
pub struct LeadershipTransferDecision {
    pub reason: LeadershipTransferReason,
    pub candidates: Vec<NodeId>,
}

/// What a member observes of itself in one check.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalMemberHealth {
    pub is_leader: bool,
    /// It knows a leader, has caught up, and is not about to leave.
    pub is_serving: bool,
    /// Its proposals or reads time out. Overload causes that too, so it never counts against a leader.
    pub is_timing_out: bool,
    pub has_pepper_mismatch: bool,
    pub progress: ApplyProgress,
    pub reachable_agents: usize,
    pub reaches_partner: bool,
    pub unreachable_peers: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeadershipTransferReason {
    PepperMismatch,
    StuckApplying,
    FewerAgents,
    PartnerUnreachable,
}

/// The history of one member's checks, from which it decides on transfers.
#[derive(Debug, Default)]
pub struct LeadershipTransferPolicy {
    /// The number of the current check.
    current_check: u64,
    /// The newest first, and as far back as `STUCK_LEADER_LAG` reaches.
    history: VecDeque<ApplyProgress>,
    /// Before this check, the member declines leadership.
    declines_until: u64,
    /// One bit for each recent check in which the member was the leader, was stuck, and had a candidate to transfer to.
    stuck_checks: u32,
    isolated_checks: u32,
    last_attempt: u64,
    backoff_checks: u64,
}

/// Checks from an entry's commit until it is applied, and from then until the state is flushed.
#[derive(Clone, Copy)]
struct LeaderFitnessLagThreshold {
    apply_checks: usize,
    flush_checks: usize,
}

impl LeadershipTransferPolicy {
    /// Returns the fitness to report to the others, and whether to transfer leadership now.
    pub fn check(
        &mut self,
        local: &LocalMemberHealth,
        peers: &[VoterFitness],
    ) -> (LeaderFitness, Option<LeadershipTransferDecision>) {
        self.current_check += 1;
        self.history.truncate(STUCK_LEADER_LAG.flush_checks);
        self.history.push_front(local.progress);
        if local.is_timing_out || self.lags_beyond(SLOW_MEMBER_LAG) {
            self.decline_for(SLOW_MEMBER_PENALTY_CHECKS);
        }

        let may_attempt = self.current_check >= self.last_attempt + self.backoff_checks;
        let decision = self.evaluate_transfer(local, peers).filter(|_| may_attempt);
        if decision.is_some() {
            self.record_attempt();
        }

        let fitness = LeaderFitness {
            can_lead: local.is_serving
                && !local.has_pepper_mismatch
                && self.current_check >= self.declines_until,
            agents: local.reachable_agents,
            reaches_partner: local.reaches_partner,
            missing_peers: local.unreachable_peers,
        };
        (fitness, decision)
    }

    fn evaluate_transfer(
        &mut self,
        local: &LocalMemberHealth,
        peers: &[VoterFitness],
    ) -> Option<LeadershipTransferDecision> {
        if !local.is_leader {
            self.stuck_checks = 0;
            self.isolated_checks = 0;
            return None;
        }
        // A candidate that reaches fewer members might lose the election, and leave the site without a leader.
        let eligible = peers
            .iter()
            .map(|peer| peer.fitness)
            .filter(|peer| peer.can_lead && peer.missing_peers <= local.unreachable_peers);
        let rank = |peer: &LeaderFitness| (peer.agents, peer.reaches_partner);
        let best = eligible.clone().max_by_key(rank);
        let better_connected = eligible
            .filter(|peer| is_better_connected(peer, local))
            .max_by_key(rank);

        let is_stuck = best.is_some() && self.lags_beyond(STUCK_LEADER_LAG);
        self.stuck_checks = (self.stuck_checks << 1) | u32::from(is_stuck);
        self.isolated_checks = better_connected.map_or(0, |_| self.isolated_checks + 1);

        let (reason, target_fitness) = if local.has_pepper_mismatch {
            (LeadershipTransferReason::PepperMismatch, best)
        } else if is_stuck && self.stuck_checks.count_ones() >= STUCK_CHECKS_BEFORE_LEADER_TRANSFER
        {
            (LeadershipTransferReason::StuckApplying, best)
        } else if self.isolated_checks < ISOLATED_CHECKS_BEFORE_LEADER_TRANSFER {
            return None;
        } else if better_connected?.agents > local.reachable_agents {
            (LeadershipTransferReason::FewerAgents, better_connected)
        } else {
            (
                LeadershipTransferReason::PartnerUnreachable,
                better_connected,
            )
        };
        let candidates: Vec<_> = peers
            .iter()
            .filter(|peer| Some(peer.fitness) == target_fitness)
            .map(|peer| peer.node.clone())
            .collect();
        (!candidates.is_empty()).then_some(LeadershipTransferDecision { reason, candidates })
    }

    fn lags_beyond(&self, threshold: LeaderFitnessLagThreshold) -> bool {
        let progress_ago = |checks: usize| self.history.get(checks).copied().unwrap_or_default();
        progress_ago(0).applied_index < progress_ago(threshold.apply_checks).commit_index
            || progress_ago(0).flushed_index < progress_ago(threshold.flush_checks).applied_index
    }

    fn record_attempt(&mut self) {
        if self.current_check > self.last_attempt + LEADER_TRANSFER_BACKOFF_RESET_CHECKS {
            self.backoff_checks = 0;
        }
        self.last_attempt = self.current_check;
        self.backoff_checks = (2 * self.backoff_checks).clamp(
            MIN_LEADER_TRANSFER_BACKOFF_CHECKS,
            MAX_LEADER_TRANSFER_BACKOFF_CHECKS,
        );
        self.decline_for(2 * self.backoff_checks);
    }

    fn decline_for(&mut self, checks: u64) {
        self.declines_until = self.declines_until.max(self.current_check + checks);
    }
}

/// Whether a peer is better connected in one respect (agents, or the other site) and no worse in the other. Only a
/// leader without any agent gives up the other site for agents. This order has no cycles.
fn is_better_connected(peer: &LeaderFitness, local: &LocalMemberHealth) -> bool {
    if peer.agents > local.reachable_agents {
        peer.reaches_partner || !local.reaches_partner || local.reachable_agents == 0
    } else {
        peer.agents == local.reachable_agents && peer.reaches_partner && !local.reaches_partner
    }
}

impl fmt::Display for LeadershipTransferReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::PepperMismatch => "it has another pepper than the other controllers",
            Self::StuckApplying => {
                "it stores changes far slower than another controller; check its disk"
            }
            Self::FewerAgents => "it hears fewer agents than another controller; check its network",
            Self::PartnerUnreachable => {
                "it does not reach the other site, but another controller does"
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs three members for an hour, with one entry in each check. Member 0 leads first. `trouble` changes
    /// a member's health. Returns the check, the reason and the successor of each transfer.
    fn transfers(
        trouble: impl Fn(usize, &mut LocalMemberHealth),
    ) -> Vec<(u64, LeadershipTransferReason, usize)> {
        let mut policies: [LeadershipTransferPolicy; 3] = Default::default();
        let mut reports: [VoterFitness; 3] = ["c0", "c1", "c2"].map(|name| VoterFitness {
            node: name.parse().unwrap(),
            fitness: LeaderFitness::default(),
        });
        let mut leader = 0;
        let mut found = Vec::new();
        for now in 1..=3_600 {
            for (member, policy) in policies.iter_mut().enumerate() {
                let mut health = LocalMemberHealth {
                    is_leader: member == leader,
                    is_serving: true,
                    reachable_agents: 4,
                    reaches_partner: true,
                    ..LocalMemberHealth::default()
                };
                health.progress.commit_index = now;
                lag(&mut health, 0);
                trouble(member, &mut health);
                let mut peers = reports.to_vec();
                peers.remove(member);
                let (fitness, decision) = policy.check(&health, &peers);
                reports[member].fitness = fitness;
                if let Some(LeadershipTransferDecision { reason, candidates }) = decision {
                    leader = reports
                        .iter()
                        .position(|it| it.node == candidates[0])
                        .unwrap();
                    found.push((now, reason, leader));
                }
            }
        }
        found
    }

    fn lag(health: &mut LocalMemberHealth, checks: u64) {
        health.progress.applied_index = health.progress.commit_index.saturating_sub(checks);
        health.progress.flushed_index = health.progress.applied_index;
    }

    #[test]
    fn an_unfit_leader_hands_over_once_to_a_fit_member_and_stays_if_there_is_none() {
        let check = |fault: fn(&mut LocalMemberHealth), at, reason| {
            let of_first = |sick| {
                transfers(|member, health| {
                    if member < sick {
                        fault(health);
                    }
                })
            };
            assert_eq!(of_first(2), [(at, reason, 2)]);
            assert_eq!(of_first(3), []);
        };
        check(
            |it| lag(it, u64::MAX),
            11,
            LeadershipTransferReason::StuckApplying,
        );
        check(
            |it| lag(it, it.progress.commit_index % 8),
            15,
            LeadershipTransferReason::StuckApplying,
        );
        check(
            |it| it.progress.flushed_index = 0,
            28,
            LeadershipTransferReason::StuckApplying,
        );
        check(
            |it| it.reachable_agents = 0,
            11,
            LeadershipTransferReason::FewerAgents,
        );
        check(
            |it| it.reachable_agents = 3,
            11,
            LeadershipTransferReason::FewerAgents,
        );
        check(
            |it| it.reaches_partner = false,
            11,
            LeadershipTransferReason::PartnerUnreachable,
        );
        check(
            |it| it.has_pepper_mismatch = true,
            2,
            LeadershipTransferReason::PepperMismatch,
        );
    }

    #[test]
    fn overload_and_short_faults_move_nothing() {
        let troubles: [fn(&mut LocalMemberHealth); 4] = [
            |it| it.is_timing_out = it.is_leader,
            |it| lag(it, if it.is_leader { 3 } else { 0 }),
            |it| lag(it, if it.is_leader { 30 } else { 2 }),
            |it| {
                it.reachable_agents -=
                    usize::from(it.is_leader && it.progress.commit_index % 10 < 8)
            },
        ];
        for trouble in troubles {
            assert_eq!(transfers(|_, health| trouble(health)), []);
        }
    }

    #[test]
    fn a_member_that_drains_or_misses_peers_does_not_take_over() {
        let found = transfers(|member, health| match member {
            0 => lag(health, u64::MAX),
            1 => health.is_serving = false,
            _ => health.unreachable_peers = 1,
        });
        assert_eq!(found, []);
    }

    #[test]
    fn members_with_different_faults_settle_on_one() {
        let found = transfers(|member, health| match member {
            0 => health.reachable_agents = 0,
            1 => lag(health, u64::MAX),
            _ => health.reaches_partner = false,
        });
        assert_eq!(found, [(11, LeadershipTransferReason::FewerAgents, 2)]);
    }

    #[test]
    fn a_fault_that_follows_the_leader_moves_it_ever_more_rarely() {
        let found = transfers(|_, health| health.reachable_agents -= usize::from(health.is_leader));
        let late = found.iter().filter(|(at, ..)| *at > 1_800).count();
        assert!((1..=12).contains(&late), "{found:?}");
    }
}
