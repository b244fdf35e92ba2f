//! Gives back the quota that a failed controller's turns have reserved, and cannot have used.
//!
//! A controller that seems dead may be cut off, and finish its answers without a quorum. So time alone
//! proves nothing, and the leader asks the agents. In any doubt, a reservation stays.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use izar_common::clock::wall_ms;
use izar_common::id::{NodeId, TurnId};
use izar_common::quic;
use izar_common::wire::computed::{Computed, ComputedReply, ComputedRequest, TURNS, Wanted};
use izar_common::wire::handshake::Open;
use izar_common::wire::{Tagged, level};
use izar_scheduler::fleet::Fleet;
use izar_state::Config;
use izar_state::command::Command;
use izar_state::turns::Opening;
use izar_state::turns::release::Release;

use super::Inner;

/// The pause between two rounds, and how long an agent may take to answer.
const INTERVAL: Duration = Duration::from_secs(3);

/// An agent that had been silent for this long when a turn began, and has no worker in the plan,
/// got none of its jobs.
const GONE_MS: u64 = 300_000;

/// What the agents' replies prove about a turn.
#[derive(Debug, PartialEq, Eq)]
enum Finding {
    /// It has used at most this many tokens, which is less than it reserves.
    AtMost(u64),
    AskAgain,
    /// Its whole reservation stays.
    Keep,
}

/// Runs until the controller stops.
pub(super) async fn run(inner: &Inner) {
    // The closings of the turns that need no further question.
    let mut kept = BTreeSet::new();
    // Rounds take the turns in rotation, so that those of an absent agent hold up no others.
    let mut after = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !inner.raft.leadership().borrow().here {
            continue;
        }
        let turns: Vec<_> = inner.raft.state().read(|state| {
            if state.usable_level() < level::FOURTH {
                return Vec::new();
            }
            let closings = state.unsettled_turns().map(|(closing, _)| closing);
            kept = closings.filter(|closing| kept.contains(closing)).collect();
            state
                .unsettled_turns()
                .filter(|(closing, turn)| {
                    Some(turn.opening.turn) > after && !kept.contains(closing)
                })
                .map(|(closing, turn)| (closing, turn.opening.clone()))
                .take(TURNS)
                .collect()
        });
        after = turns.get(TURNS - 1).map(|(_, opening)| opening.turn);
        if !turns.is_empty() {
            kept.extend(settle(inner, &turns).await);
        }
    }
}

/// Releases what it can. Returns the closings of the turns that keep their reservations for good.
async fn settle(inner: &Inner, turns: &[(u64, Opening)]) -> Vec<u64> {
    let fleet = inner.roster.fleet();
    let config = inner.raft.config().borrow().clone();
    let ids: Vec<_> = turns.iter().map(|(_, opening)| opening.turn).collect();
    let now_ms = wall_ms();
    let replies = join_all(fleet.agents.keys().map(|agent| ask(inner, agent, &ids))).await;
    let replies = replies.into_iter().flatten().collect();

    let mut kept = Vec::new();
    let mut releases = Vec::new();
    for (closing, opening) in turns {
        match judge(
            opening,
            &witnesses(opening, &config, &fleet),
            &replies,
            now_ms,
        ) {
            Finding::AtMost(most_tokens) => {
                let release = Release {
                    turn: opening.turn,
                    closing: *closing,
                    most_tokens,
                };
                releases.push(inner.raft.propose(Command::ReleaseTokens(Tagged(release))));
            }
            Finding::AskAgain => {}
            Finding::Keep => kept.push(*closing),
        }
    }
    // Without a quorum, a later round repeats them.
    let turns = join_all(releases).await.iter().flatten().count();
    if turns > 0 {
        log::info!(turns; "released the tokens that abandoned turns cannot have used");
    }
    kept
}

async fn ask(inner: &Inner, agent: &NodeId, turns: &[TurnId]) -> Option<(NodeId, Computed)> {
    let connection = inner.roster.connection(agent)?;
    if connection.level() < level::FOURTH {
        return None;
    }
    let asking = async {
        let (mut tx, mut rx) = connection.open_bi(Open::Computed).await.ok()?;
        let turns = turns.to_vec();
        tx.send(&ComputedRequest(Tagged(Wanted { turns })))
            .await
            .ok()?;
        quic::finish(&mut tx);
        let ComputedReply(Tagged(computed)) = rx.expect().await.ok()?;
        Some((agent.clone(), computed))
    };
    tokio::time::timeout(INTERVAL, asking).await.ok()?
}

/// The agents that may have had a job of a turn.
fn witnesses<'a>(opening: &Opening, config: &'a Config, fleet: &'a Fleet) -> Vec<&'a NodeId> {
    let planned = config
        .plan
        .workers
        .values()
        .filter(|place| place.deployment == opening.deployment);
    let reported = fleet.agents.iter().filter(|(_, view)| {
        view.last_report_ms + GONE_MS > opening.turn.ms()
            && view
                .workers()
                .iter()
                .any(|worker| worker.deployment == opening.deployment)
    });
    planned
        .map(|place| &place.agent)
        .chain(reported.map(|(agent, _)| agent))
        .collect()
}

fn judge(
    opening: &Opening,
    witnesses: &[&NodeId],
    replies: &BTreeMap<NodeId, Computed>,
    now_ms: u64,
) -> Finding {
    let age_ms = now_ms.saturating_sub(opening.turn.ms());
    for witness in witnesses {
        match replies.get(*witness) {
            None => return Finding::AskAgain,
            Some(reply) if reply.remembers_ms < age_ms => return Finding::Keep,
            Some(_) => {}
        }
    }
    if replies
        .values()
        .any(|reply| reply.active.contains(&opening.turn))
    {
        return Finding::AskAgain;
    }

    // A choice that no agent knows keeps its part. It may have come from the cache or a hosted model.
    let mut choices = BTreeMap::new();
    for &(turn, choice, tokens) in replies.values().flat_map(|reply| &reply.ended) {
        if turn == opening.turn {
            let most = choices.entry(choice).or_insert(0);
            *most = tokens.max(*most);
        }
    }
    let unused = |tokens: &u32| u64::from(opening.max_tokens.saturating_sub(*tokens));
    match choices.values().map(unused).sum() {
        0 => Finding::Keep,
        unused => Finding::AtMost(opening.terms.tokens.saturating_sub(unused)),
    }
}

#[cfg(test)]
mod tests {
    use izar_state::fixture::{self, name};

    use super::*;

    const TURN: TurnId = TurnId(1);

    fn reply(choice: u32, tokens: u32) -> Computed {
        Computed {
            remembers_ms: 2000,
            active: Vec::new(),
            ended: vec![(TURN, choice, tokens), (TurnId(2), 0, 99)],
        }
    }

    /// Judges a turn of 3 + 2 * 100 tokens. One of its two agents has computed 10 of the first choice.
    fn with(second: Option<Computed>) -> Finding {
        let Command::OpenTurn(mut opening) = fixture::open(TURN.0, "k", 1) else {
            unreachable!("the fixture opens a turn")
        };
        opening.max_tokens = 100;
        opening.terms.tokens = 203;
        let mut replies = BTreeMap::from([(name("a"), reply(0, 10))]);
        replies.extend(second.map(|reply| (name("b"), reply)));
        judge(&opening, &[&name("a"), &name("b")], &replies, 1000)
    }

    #[test]
    fn each_choice_keeps_what_its_furthest_job_has_computed() {
        assert_eq!(with(Some(reply(1, 20))), Finding::AtMost(3 + 10 + 20));
        assert_eq!(with(Some(reply(0, 20))), Finding::AtMost(3 + 20 + 100));
        assert_eq!(with(Some(reply(0, 100))), Finding::Keep);
    }

    #[test]
    fn nothing_is_released_while_another_agent_may_have_computed_more() {
        let running = Computed {
            active: vec![TURN],
            ..reply(1, 0)
        };
        let restarted = Computed {
            remembers_ms: 500,
            ..reply(1, 0)
        };
        assert_eq!(with(None), Finding::AskAgain);
        assert_eq!(with(Some(running)), Finding::AskAgain);
        assert_eq!(with(Some(restarted)), Finding::Keep);
    }
}
