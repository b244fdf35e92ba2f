//! Releases the quota that a failed controller's turns have reserved, but cannot have used.
//!
//! A controller that seems dead may be cut off, and finish its answers without a quorum. So time alone
//! proves nothing, and the leader asks the agents. In any doubt, a reservation stays.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use izar_common::clock::wall_ms;
use izar_common::id::{NodeId, TurnId};
use izar_common::quic;
use izar_common::wire::Extensible;
use izar_common::wire::computed_tokens::{
    ComputedTokensRequest, ComputedTokensResponse, GeneratedTokensQuery,
    MAX_GENERATED_TOKENS_QUERY_TURNS, TurnGeneratedTokenCounts,
};
use izar_common::wire::handshake::StreamKind;
use izar_scheduler::fleet::FleetView;
use izar_state::ReplicatedConfig;
use izar_state::command::Command;
use izar_state::turns::TurnOpening;
use izar_state::turns::release::TurnTokenReservationRelease;

use super::AgentPoolShared;

/// The pause between two rounds, and how long an agent may take to answer.
const QUOTA_RELEASE_INTERVAL: Duration = Duration::from_secs(3);

/// An agent that had been silent for this long when a turn began, and has no worker in the plan,
/// got none of its jobs.
const SETTLEMENT_AGENT_GONE_AFTER_MS: u64 = 300_000;

/// What the agents' responses prove about a turn's token usage.
#[derive(Debug, PartialEq, Eq)]
enum TurnQuotaSettlementVerdict {
    /// It has used at most this many tokens, which is less than it reserves.
    AtMost(u64),
    Inconclusive,
    /// Its whole reservation stays.
    KeepReservation,
}

/// Runs until the controller stops.
pub(super) async fn run(shared: &AgentPoolShared) {
    // The closings of the turns that keep their reservations, and need no further query.
    let mut final_closings = BTreeSet::new();
    // Rounds take the turns in rotation, so that those of an absent agent hold up no others.
    let mut cursor = None;
    loop {
        tokio::time::sleep(QUOTA_RELEASE_INTERVAL).await;
        if !shared.raft.leadership().borrow().is_leader {
            continue;
        }
        let turns: Vec<_> = shared.raft.state().read(|state| {
            let closings = state.unsettled_turns().map(|(closing, _)| closing);
            final_closings = closings
                .filter(|closing| final_closings.contains(closing))
                .collect();
            state
                .unsettled_turns()
                .filter(|(closing, turn)| {
                    Some(turn.opening.turn) > cursor && !final_closings.contains(closing)
                })
                .map(|(closing, turn)| (closing, turn.opening.clone()))
                .take(MAX_GENERATED_TOKENS_QUERY_TURNS)
                .collect()
        });
        cursor = turns
            .get(MAX_GENERATED_TOKENS_QUERY_TURNS - 1)
            .map(|(_, opening)| opening.turn);
        if !turns.is_empty() {
            final_closings.extend(settle(shared, &turns).await);
        }
    }
}

/// Releases what it can. Returns the closings of the turns that keep their reservations for good.
async fn settle(shared: &AgentPoolShared, turns: &[(u64, TurnOpening)]) -> Vec<u64> {
    let fleet = shared.registry.fleet();
    let config = shared.raft.config().borrow().clone();
    let ids: Vec<_> = turns.iter().map(|(_, opening)| opening.turn).collect();
    let now_ms = wall_ms();
    let responses = join_all(
        fleet
            .agents
            .keys()
            .map(|agent| query_computed_tokens(shared, agent, &ids)),
    )
    .await;
    let responses = responses.into_iter().flatten().collect();

    let mut final_closings = Vec::new();
    let mut releases = Vec::new();
    for (closing, opening) in turns {
        match evaluate_usage(
            opening,
            &involved_agents(opening, &config, &fleet),
            &responses,
            now_ms,
        ) {
            TurnQuotaSettlementVerdict::AtMost(most_tokens) => {
                let release = TurnTokenReservationRelease {
                    turn: opening.turn,
                    closing: *closing,
                    most_tokens,
                };
                releases.push(
                    shared
                        .raft
                        .propose(Command::ReleaseTokens(Extensible(release))),
                );
            }
            TurnQuotaSettlementVerdict::Inconclusive => {}
            TurnQuotaSettlementVerdict::KeepReservation => final_closings.push(*closing),
        }
    }
    // Without a quorum, a later round repeats them.
    let turns = join_all(releases).await.iter().flatten().count();
    if turns > 0 {
        log::info!(turns; "released the tokens that abandoned turns cannot have used");
    }
    final_closings
}

async fn query_computed_tokens(
    shared: &AgentPoolShared,
    agent: &NodeId,
    turns: &[TurnId],
) -> Option<(NodeId, TurnGeneratedTokenCounts)> {
    let connection = shared.registry.connection(agent)?;
    let round_trip = async {
        let (mut tx, mut rx) = connection.open_bi(StreamKind::Computed).await.ok()?;
        let turns = turns.to_vec();
        tx.send(&ComputedTokensRequest(Extensible(GeneratedTokensQuery {
            turns,
        })))
        .await
        .ok()?;
        quic::finish(&mut tx);
        let ComputedTokensResponse(Extensible(computed)) = rx.expect().await.ok()?;
        Some((agent.clone(), computed))
    };
    tokio::time::timeout(QUOTA_RELEASE_INTERVAL, round_trip)
        .await
        .ok()?
}

/// The agents that may have had a job of a turn.
fn involved_agents<'a>(
    opening: &TurnOpening,
    config: &'a ReplicatedConfig,
    fleet: &'a FleetView,
) -> Vec<&'a NodeId> {
    let planned = config
        .plan
        .workers
        .values()
        .filter(|placement| placement.deployment == opening.deployment);
    let reported = fleet.agents.iter().filter(|(_, view)| {
        view.last_report_ms + SETTLEMENT_AGENT_GONE_AFTER_MS > opening.turn.ms()
            && view
                .workers()
                .iter()
                .any(|worker| worker.deployment == opening.deployment)
    });
    planned
        .map(|placement| &placement.agent)
        .chain(reported.map(|(agent, _)| agent))
        .collect()
}

fn evaluate_usage(
    opening: &TurnOpening,
    involved_agents: &[&NodeId],
    responses: &BTreeMap<NodeId, TurnGeneratedTokenCounts>,
    now_ms: u64,
) -> TurnQuotaSettlementVerdict {
    let age_ms = now_ms.saturating_sub(opening.turn.ms());
    for agent in involved_agents {
        match responses.get(*agent) {
            None => return TurnQuotaSettlementVerdict::Inconclusive,
            Some(response) if response.remembers_ms < age_ms => {
                return TurnQuotaSettlementVerdict::KeepReservation;
            }
            Some(_) => {}
        }
    }
    if responses
        .values()
        .any(|response| response.active.contains(&opening.turn))
    {
        return TurnQuotaSettlementVerdict::Inconclusive;
    }

    // A choice that no agent knows keeps its share of the reservation. It may have come from the cache or a hosted
    // model.
    let mut tokens_by_choice = BTreeMap::new();
    for &(turn, choice, tokens) in responses.values().flat_map(|response| &response.ended) {
        if turn == opening.turn {
            let max_tokens = tokens_by_choice.entry(choice).or_insert(0);
            *max_tokens = tokens.max(*max_tokens);
        }
    }
    let unused = |tokens: &u32| u64::from(opening.max_tokens.saturating_sub(*tokens));
    match tokens_by_choice.values().map(unused).sum() {
        0 => TurnQuotaSettlementVerdict::KeepReservation,
        unused => TurnQuotaSettlementVerdict::AtMost(
            opening.admission_terms.tokens.saturating_sub(unused),
        ),
    }
}

#[cfg(test)]
mod tests {
    use izar_state::fixture::{self, name};

    use super::*;

    const TURN: TurnId = TurnId(1);

    fn reply(choice: u32, tokens: u32) -> TurnGeneratedTokenCounts {
        TurnGeneratedTokenCounts {
            remembers_ms: 2000,
            active: Vec::new(),
            ended: vec![(TURN, choice, tokens), (TurnId(2), 0, 99)],
        }
    }

    /// Judges a turn of 3 + 2 * 100 tokens. One of its two agents has computed 10 of the first choice.
    fn with(second: Option<TurnGeneratedTokenCounts>) -> TurnQuotaSettlementVerdict {
        let Command::OpenTurn(mut opening) = fixture::open_turn(TURN.0, "k", 1) else {
            unreachable!("the fixture opens a turn")
        };
        opening.max_tokens = 100;
        opening.admission_terms.tokens = 203;
        let mut responses = BTreeMap::from([(name("a"), reply(0, 10))]);
        responses.extend(second.map(|response| (name("b"), response)));
        evaluate_usage(&opening, &[&name("a"), &name("b")], &responses, 1000)
    }

    #[test]
    fn each_choice_keeps_what_its_furthest_job_has_computed() {
        assert_eq!(
            with(Some(reply(1, 20))),
            TurnQuotaSettlementVerdict::AtMost(3 + 10 + 20)
        );
        assert_eq!(
            with(Some(reply(0, 20))),
            TurnQuotaSettlementVerdict::AtMost(3 + 20 + 100)
        );
        assert_eq!(
            with(Some(reply(0, 100))),
            TurnQuotaSettlementVerdict::KeepReservation
        );
    }

    #[test]
    fn nothing_is_released_while_another_agent_may_have_computed_more() {
        let running = TurnGeneratedTokenCounts {
            active: vec![TURN],
            ..reply(1, 0)
        };
        let restarted = TurnGeneratedTokenCounts {
            remembers_ms: 500,
            ..reply(1, 0)
        };
        assert_eq!(with(None), TurnQuotaSettlementVerdict::Inconclusive);
        assert_eq!(
            with(Some(running)),
            TurnQuotaSettlementVerdict::Inconclusive
        );
        assert_eq!(
            with(Some(restarted)),
            TurnQuotaSettlementVerdict::KeepReservation
        );
    }
}
