//! The few things that wait for the partner: a start, a revocation, a withdrawal, a replicated turn, and a
//! request whose site has used its share of a quota. Every wait has a limit.

use std::time::Duration;

use izar_common::id::{KeyId, SiteId, TurnId};
use izar_common::service;
use izar_consensus::raft::Raft;
use izar_state::State;
use izar_state::items::Item;
use izar_state::sites::decisions::Subject;
use izar_state::sites::feed::Name;
use izar_state::sites::{Order, PATIENCE_MS, Refusal, Replication};
use izar_state::turns::rights::Need;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{Request, Standing};
use super::{Link, Sites, order};

pub(super) const PATIENCE: Duration = Duration::from_millis(PATIENCE_MS);
/// How long a starting controller looks for the partner: longer than a connection attempt.
const FIND: Duration = Duration::from_secs(3);
/// How long it then fetches what its site has missed.
const CATCH_UP: Duration = Duration::from_secs(30);
/// How often it checks.
const LOOK: Duration = Duration::from_millis(20);

impl Sites {
    /// Waits until a starting controller has what its site missed, if the partner can be reached.
    pub async fn catch_up(&self) {
        let Some(link) = &self.link else { return };
        service::status("catching up with the other site");
        link.sit_out_drill().await;
        let Some(standing) = link.find_leader().await else {
            return;
        };

        let has_all = |state: &State| match state.partner() {
            // A restored site refuses requests by itself, and a new partner has nothing to send.
            Some(partner)
                if !partner.is_catching_up
                    && partner.lives().map(|lives| lives.reversed()) == standing.lives =>
            {
                partner
                    .feeds
                    .iter()
                    .zip(standing.heads)
                    .all(|(feed, head)| feed.received >= head)
            }
            _ => true,
        };
        if timeout(CATCH_UP, until(&self.raft, has_all)).await.is_err() {
            log::warn!("serving before all changes from the other site have arrived");
        }
    }

    /// Waits until the partner has a key's row. Returns whether it is still pending there.
    pub async fn confirm_key(&self, key: &KeyId) -> bool {
        self.confirm_row(Name::Decision(Subject::Key(key.clone())))
            .await
    }

    /// Waits until the partner has an item without content. Returns the partner if it is still pending there.
    pub async fn confirm_item(&self, item: &Item) -> Option<SiteId> {
        let name = Name::Part(item.project.clone(), item.id, 0);
        let is_pending = self.confirm_row(name).await;
        let partner = |state: &State| state.partner().map(|partner| partner.site.clone());
        self.raft.state().read(partner).filter(|_| is_pending)
    }

    async fn confirm_row(&self, name: Name) -> bool {
        let is_over = |state: &State| !state.is_unacknowledged(&name) || state.is_partner_lost();
        let _ = timeout(PATIENCE, until(&self.raft, is_over)).await;
        self.raft
            .state()
            .read(|state| state.is_unacknowledged(&name))
    }

    /// Waits until the partner has what this controller has applied of a turn, if `replication` asks for that.
    pub async fn confirm_turn(
        &self,
        turn: TurnId,
        replication: Replication,
    ) -> Result<(), Refusal> {
        let state = self.raft.state();
        let (waits, record) =
            state.read(|state| (state.check_waiting(replication), state.awaited_record()));
        if !waits? {
            return Ok(());
        }
        let is_acknowledged = |state: &State| {
            state
                .partner()
                .is_some_and(|partner| partner.trail_acknowledged >= record)
                && !state.is_text_unsent(turn)
        };
        let is_over =
            |state: &State| is_acknowledged(state) || state.check_waiting(replication) != Ok(true);
        let _ = timeout(PATIENCE, until(&self.raft, is_over)).await;
        if state.read(is_acknowledged) {
            return Ok(());
        }

        // Without a quorum, the next turn tries again.
        let _ = order(&self.raft, Order::StopWaiting(turn)).await;
        match replication {
            Replication::Strict => Err(Refusal::Unacknowledged),
            _ => Ok(()),
        }
    }

    /// Asks the partner for a part of its share of a quota. Returns whether any has arrived.
    pub async fn ask_for_rights(&self, need: &Need) -> bool {
        let has_more = |state: &State| state.granted(&need.received.grant) > need.received.amount;
        let asking = async {
            self.link()
                .ok()?
                .contacts
                .ask(&Request::HandOver(need.clone()))
                .await
                .ok()?;
            until(&self.raft, has_more).await;
            Some(())
        };
        matches!(timeout(PATIENCE, asking).await, Ok(Some(())))
    }
}

impl Link {
    async fn find_leader(&self) -> Option<std::sync::Arc<Standing>> {
        let begun = Instant::now();
        while begun.elapsed() < FIND {
            match self.contacts.best() {
                Some(contact) if contact.standing.leads => break,
                _ => sleep(LOOK).await,
            }
        }
        Some(self.contacts.best()?.standing)
    }
}

/// Waits until the link's part of the state meets a condition. Cancellation-safe.
pub(super) async fn until(raft: &Raft, is_met: impl Fn(&State) -> bool) {
    let mut wakes = raft.tail().wakes.subscribe();
    while !raft.state().read(&is_met) && wakes.changed().await.is_ok() {}
}
