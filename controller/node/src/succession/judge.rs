//! Decides whether a member could lead, and whether a leader should hand over. Pure.
//!
//! A leader yields only to a member that is clearly better, so a fault or a load that all share moves
//! nothing. Time is counted in checks, because a process that gets no CPU is late with those too.

use std::collections::VecDeque;
use std::fmt;

use izar_common::id::NodeId;
use izar_consensus::raft::Progress;
use izar_consensus::raft::reports::Fitness;

/// A member is slow if it needs longer than this, and then cannot take over for `SLOW_LASTS` checks.
const SLOW: Lag = Lag { apply: 1, save: 10 };
const SLOW_LASTS: u64 = 10;
/// A leader is stuck if it needs longer than this.
const STUCK: Lag = Lag { apply: 3, save: 20 };
/// It hands over if it was stuck in this many of the last 32 checks. A failing disk catches up now and then.
const STUCK_CHECKS: u32 = 8;
/// Checks in a row in which another member must reach more. Members notice a loss some seconds apart.
const CUT_OFF_CHECKS: u32 = 10;
/// After an attempt to hand over, a member makes no other for this many checks, and does not take over for
/// twice as many. Each further attempt doubles both, which slows a fault that follows the leader around.
const FIRST_PAUSE: u64 = 10;
const LONGEST_PAUSE: u64 = 160;
/// An attempt this long ago lengthens no pause.
const FORGET_AFTER: u64 = 600;

/// Another voter, and what it says of itself. Older versions say nothing.
pub type Peer = (NodeId, Option<Fitness>);
/// Why to hand over, and the members to choose from.
pub type Verdict = (Reason, Vec<NodeId>);

/// What a member sees of itself in one check.
#[derive(Debug, Clone, Copy, Default)]
pub struct Facts {
    pub leads: bool,
    /// It knows a leader, has caught up, and is not about to leave.
    pub is_serving: bool,
    /// Its proposals or reads time out. Overload causes that too, so it never counts against a leader.
    pub times_out: bool,
    pub has_other_pepper: bool,
    pub progress: Progress,
    pub agents: usize,
    pub reaches_partner: bool,
    pub missing_peers: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Pepper,
    Stuck,
    Agents,
    Partner,
}

/// One member's memory of its checks.
#[derive(Debug, Default)]
pub struct Judge {
    /// The number of the current check.
    now: u64,
    /// The newest first, and as far back as `STUCK` looks.
    history: VecDeque<Progress>,
    /// Before this check, it does not take over.
    declines_until: u64,
    /// One bit for each recent check in which it led, was stuck, and had a successor.
    stuck_checks: u32,
    cut_off_checks: u32,
    last_attempt: u64,
    pause: u64,
}

/// Checks from an entry's commit until it is applied, and from then until the state is on disk.
#[derive(Clone, Copy)]
struct Lag {
    apply: usize,
    save: usize,
}

impl Judge {
    /// Returns what to tell the others, and whether to hand over now.
    pub fn check(&mut self, own: &Facts, peers: &[Peer]) -> (Fitness, Option<Verdict>) {
        self.now += 1;
        self.history.truncate(STUCK.save);
        self.history.push_front(own.progress);
        if own.times_out || self.lags(SLOW) {
            self.decline_for(SLOW_LASTS);
        }

        let may_attempt = self.now >= self.last_attempt + self.pause;
        let verdict = self.compare(own, peers).filter(|_| may_attempt);
        if verdict.is_some() {
            self.note_attempt();
        }

        let fitness = Fitness {
            can_lead: own.is_serving && !own.has_other_pepper && self.now >= self.declines_until,
            agents: own.agents,
            reaches_partner: own.reaches_partner,
            missing_peers: own.missing_peers,
        };
        (fitness, verdict)
    }

    fn compare(&mut self, own: &Facts, peers: &[Peer]) -> Option<Verdict> {
        if !own.leads {
            self.stuck_checks = 0;
            self.cut_off_checks = 0;
            return None;
        }
        // One that reaches fewer members might lose the election, and leave the site without a leader.
        let able = peers
            .iter()
            .filter_map(|(_, fitness)| *fitness)
            .filter(|peer| peer.can_lead && peer.missing_peers <= own.missing_peers);
        let rank = |peer: &Fitness| (peer.agents, peer.reaches_partner);
        let best = able.clone().max_by_key(rank);
        let better = able.filter(|peer| reaches_more(peer, own)).max_by_key(rank);

        let is_stuck = best.is_some() && self.lags(STUCK);
        self.stuck_checks = (self.stuck_checks << 1) | u32::from(is_stuck);
        self.cut_off_checks = better.map_or(0, |_| self.cut_off_checks + 1);

        let (reason, wanted) = if own.has_other_pepper {
            // Without a best one, this picks the members of older versions.
            (Reason::Pepper, best)
        } else if is_stuck && self.stuck_checks.count_ones() >= STUCK_CHECKS {
            (Reason::Stuck, best)
        } else if self.cut_off_checks < CUT_OFF_CHECKS {
            return None;
        } else if better?.agents > own.agents {
            (Reason::Agents, better)
        } else {
            (Reason::Partner, better)
        };
        let successors: Vec<_> = peers
            .iter()
            .filter(|(_, fitness)| *fitness == wanted)
            .map(|(node, _)| node.clone())
            .collect();
        (!successors.is_empty()).then_some((reason, successors))
    }

    fn lags(&self, limit: Lag) -> bool {
        let ago = |checks: usize| self.history.get(checks).copied().unwrap_or_default();
        ago(0).applied < ago(limit.apply).committed || ago(0).saved < ago(limit.save).applied
    }

    fn note_attempt(&mut self) {
        if self.now > self.last_attempt + FORGET_AFTER {
            self.pause = 0;
        }
        self.last_attempt = self.now;
        self.pause = (2 * self.pause).clamp(FIRST_PAUSE, LONGEST_PAUSE);
        self.decline_for(2 * self.pause);
    }

    fn decline_for(&mut self, checks: u64) {
        self.declines_until = self.declines_until.max(self.now + checks);
    }
}

/// Whether a peer reaches more in one respect and no less in the other. Only a leader without any agent
/// gives up the other site for them. This order has no cycles.
fn reaches_more(peer: &Fitness, own: &Facts) -> bool {
    if peer.agents > own.agents {
        peer.reaches_partner || !own.reaches_partner || own.agents == 0
    } else {
        peer.agents == own.agents && peer.reaches_partner && !own.reaches_partner
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pepper => "it has another pepper than the other controllers",
            Self::Stuck => "it stores changes far slower than another controller; check its disk",
            Self::Agents => "it hears fewer agents than another controller; check its network",
            Self::Partner => "it does not reach the other site, but another controller does",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs three members for an hour, with one entry in each check. Member 0 leads first. `trouble` changes
    /// a member's facts. Returns the check, the reason and the successor of each hand-over.
    fn hand_overs(trouble: impl Fn(usize, &mut Facts)) -> Vec<(u64, Reason, usize)> {
        let mut judges: [Judge; 3] = Default::default();
        let mut reports: [Peer; 3] =
            ["c0", "c1", "c2"].map(|name| (name.parse().unwrap(), Some(Fitness::default())));
        let mut leader = 0;
        let mut found = Vec::new();
        for now in 1..=3_600 {
            for (member, judge) in judges.iter_mut().enumerate() {
                let mut facts = Facts {
                    leads: member == leader,
                    is_serving: true,
                    agents: 4,
                    reaches_partner: true,
                    ..Facts::default()
                };
                facts.progress.committed = now;
                lag(&mut facts, 0);
                trouble(member, &mut facts);
                let mut peers = reports.to_vec();
                peers.remove(member);
                let (fitness, verdict) = judge.check(&facts, &peers);
                reports[member].1 = Some(fitness);
                if let Some((reason, to)) = verdict {
                    leader = reports.iter().position(|it| it.0 == to[0]).unwrap();
                    found.push((now, reason, leader));
                }
            }
        }
        found
    }

    fn lag(facts: &mut Facts, checks: u64) {
        facts.progress.applied = facts.progress.committed.saturating_sub(checks);
        facts.progress.saved = facts.progress.applied;
    }

    #[test]
    fn an_unfit_leader_hands_over_once_to_a_fit_member_and_stays_if_there_is_none() {
        let check = |fault: fn(&mut Facts), at, reason| {
            let of_first = |sick| {
                hand_overs(|member, facts| {
                    if member < sick {
                        fault(facts);
                    }
                })
            };
            assert_eq!(of_first(2), [(at, reason, 2)]);
            assert_eq!(of_first(3), []);
        };
        check(|it| lag(it, u64::MAX), 11, Reason::Stuck);
        check(|it| lag(it, it.progress.committed % 8), 15, Reason::Stuck);
        check(|it| it.progress.saved = 0, 28, Reason::Stuck);
        check(|it| it.agents = 0, 11, Reason::Agents);
        check(|it| it.agents = 3, 11, Reason::Agents);
        check(|it| it.reaches_partner = false, 11, Reason::Partner);
        check(|it| it.has_other_pepper = true, 2, Reason::Pepper);
    }

    #[test]
    fn overload_and_short_faults_move_nothing() {
        let troubles: [fn(&mut Facts); 4] = [
            |it| it.times_out = it.leads,
            |it| lag(it, if it.leads { 3 } else { 0 }),
            |it| lag(it, if it.leads { 30 } else { 2 }),
            |it| it.agents -= usize::from(it.leads && it.progress.committed % 10 < 8),
        ];
        for trouble in troubles {
            assert_eq!(hand_overs(|_, facts| trouble(facts)), []);
        }
    }

    #[test]
    fn a_member_that_drains_or_misses_peers_does_not_take_over() {
        let found = hand_overs(|member, facts| match member {
            0 => lag(facts, u64::MAX),
            1 => facts.is_serving = false,
            _ => facts.missing_peers = 1,
        });
        assert_eq!(found, []);
    }

    #[test]
    fn members_with_different_faults_settle_on_one() {
        let found = hand_overs(|member, facts| match member {
            0 => facts.agents = 0,
            1 => lag(facts, u64::MAX),
            _ => facts.reaches_partner = false,
        });
        assert_eq!(found, [(11, Reason::Agents, 2)]);
    }

    #[test]
    fn a_fault_that_follows_the_leader_moves_it_ever_more_rarely() {
        let found = hand_overs(|_, facts| facts.agents -= usize::from(facts.leads));
        let late = found.iter().filter(|(at, ..)| *at > 1_800).count();
        assert!((1..=12).contains(&late), "{found:?}");
    }

    #[test]
    fn only_a_wrong_pepper_hands_over_to_an_older_version() {
        let peers: [Peer; 1] = [("old".parse().unwrap(), None)];
        let mut judge = Judge::default();
        let mut facts = Facts::default();
        facts.leads = true;
        facts.progress.committed = 1;
        assert!((0..100).all(|_| judge.check(&facts, &peers).1.is_none()));
        facts.has_other_pepper = true;
        assert!(judge.check(&facts, &peers).1.is_some());
    }
}
