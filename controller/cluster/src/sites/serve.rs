//! Answers the requests of the partner's controllers. A request that does not decode is never proposed.

use std::net::SocketAddr;
use std::sync::Arc;

use izar_common::blob;
use izar_common::clock::wall_ms;
use izar_common::id::Role;
use izar_common::quic::{self, Connection, Receiver, Sender};
use izar_common::tasks;
use izar_common::wire::Tagged;
use izar_common::wire::handshake::Open;
use izar_consensus::raft::room::SMALL_BYTES;
use izar_state::audit;
use izar_state::base::text::TextId;
use izar_state::partner::Feed;
use izar_state::sites::feed::{Backlog, Shipment};
use izar_state::sites::merge::SharedRow;
use izar_state::sites::{Order, Refusal};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::timeout;

use super::protocol::{Answer, Failure, LIMIT, PROOF, Question, Request, Standing};
use super::wait::PATIENCE;
use super::{Link, order};
use crate::kms;

/// Requests of one connection that are answered at the same time. Others wait.
const REQUESTS: usize = 256;

impl Link {
    /// Answers requests until the connection closes. Cancellation-safe.
    pub(super) async fn serve(self: &Arc<Self>, connection: &Connection) {
        let mut running = JoinSet::new();
        while let Ok((open, tx, rx)) = connection.accept_bi().await {
            running.spawn(tasks::job(
                "partner-request",
                self.clone()
                    .serve_stream(connection.stable_id(), open, tx, rx),
            ));
            while running.try_join_next().is_some() {}
            if running.len() >= REQUESTS {
                running.join_next().await;
            }
        }
    }

    /// Errors only mean that the stream is gone, which the partner notices itself.
    async fn serve_stream(
        self: Arc<Self>,
        connection: usize,
        open: Open,
        mut tx: Sender,
        mut rx: Receiver,
    ) -> anyhow::Result<()> {
        if open == Open::Blob {
            self.check_accepted(connection).await?;
            return blob::serve_at(self.settings.model_mbit * 125_000, &self.store, tx, rx).await;
        }
        let answer = match timeout(LIMIT, rx.expect()).await? {
            Ok(request) => self.answer(connection, request).await,
            Err(error) if error.is_lost() => return Err(error.into()),
            Err(_) => {
                self.contacts.complain("receiving", Failure::Version);
                Err(Failure::Version)
            }
        };
        let _ = tx.get_mut().set_priority(1);
        tx.send(&answer.unwrap_or_else(Answer::Failed)).await?;
        quic::finish(&mut tx);
        Ok(())
    }

    async fn answer(&self, connection: usize, request: Request) -> Result<Answer, Failure> {
        if request != Request::Standing {
            self.check_accepted(connection).await?;
        }
        match request {
            Request::Standing => Ok(Answer::Standing(self.standing().into())),
            Request::Controllers => {
                let list = self.raft.members().published(|member| {
                    let usual = SocketAddr::new(member.address.ip(), self.settings.listen.port());
                    member.partner_address.unwrap_or(usual)
                });
                Ok(Answer::Controllers(Tagged(list)))
            }
            Request::Merge(shipment) => self.merge(shipment).await,
            Request::HandOver(need) => order(&self.raft, Order::HandOver(need))
                .await
                .map(|()| Answer::Done),
            Request::Digest(horizon) => self.digest(horizon).await.map(Answer::Digest),
            Request::Inquire(question) => {
                if matches!(question, Question::Erasures) {
                    // A controller that has not heard of an erasure would call it complete.
                    self.raft.durable().await.map_err(Failure::other)?;
                }
                let informant = self.informant.get().ok_or(Failure::Unreachable)?;
                Ok(Answer::Json(informant(question).to_string()))
            }
            Request::Drill { fault, seconds } => {
                self.plan_drill(fault, seconds).await.map(|()| Answer::Done)
            }
        }
    }

    /// Waits until the controller at the other end has shown the same secrets, and the accepted life.
    pub(super) async fn check_accepted(&self, connection: usize) -> Result<(), Failure> {
        let mut known = self.contacts.known.subscribe();
        let accepted =
            known.wait_for(|known| known.get(&connection).is_some_and(|one| !one.is_stranger));
        if timeout(PATIENCE, accepted).await.is_ok() {
            return Ok(());
        }
        if known.borrow().contains_key(&connection) {
            return Err(Refusal::OtherLife.into());
        }
        Err(Failure::other(
            "the other site has not accepted this site's pepper and master key",
        ))
    }

    async fn merge(&self, mut shipment: Box<Shipment>) -> Result<Answer, Failure> {
        if shipment.feed == Feed::Texts && self.objects.is_behind() {
            return Err(Failure::other(
                "files wait for the other site's object store; run there: izar objects",
            ));
        }
        // Every member must be able to read the records, not only this one.
        let level = self.raft.state().read(|state| state.level());
        let decodes = || {
            audit::unpack(&shipment.trail)
                .and_then(|frames| audit::decode(&frames))
                .is_ok_and(|records| records.iter().all(|record| record.what.level() <= level))
        };
        // Small shipments take less time than handing the other tasks to another thread.
        let is_readable = if shipment.trail.len() < 64 << 10 {
            decodes()
        } else {
            block_in_place(decodes)
        };
        if !is_readable {
            return Err(Refusal::Unreadable.into());
        }

        // On a slow link, a text under the old master key can arrive after all others were resealed.
        let has_other_keys = self.master_key.accepted().count() > 1;
        for row in shipment.rows.iter_mut().filter(|_| has_other_keys) {
            let (tenant, id, sealed) = match row {
                SharedRow::Exchange(exchange, sealed) => {
                    (&exchange.tenant, TextId::exchange(exchange.turn), sealed)
                }
                SharedRow::Part(part, sealed) => (&part.item.tenant, part.text(), sealed),
                _ => continue,
            };
            // A damaged text must not hold up the feed; its reader reports it.
            let _ = kms::adopt(&self.master_key, tenant, id, sealed);
        }

        // Erasures and revocations have a feed of their own, which this never holds up.
        let is_data =
            |row: &SharedRow| matches!(row, SharedRow::Exchange(..) | SharedRow::Part(..));
        let may_have_audited_texts =
            shipment.feed != Feed::Decisions && shipment.trail.len() > SMALL_BYTES;
        let _room = match may_have_audited_texts || shipment.rows.iter().any(is_data) {
            true => Some(
                self.raft
                    .reserve(None, shipment.weight())
                    .await
                    .map_err(Failure::other)?,
            ),
            false => None,
        };
        let lives = shipment.lives.reversed();
        order(&self.raft, Order::Merge(shipment)).await?;
        self.raft.state().read(|state| match state.partner() {
            Some(partner) if partner.lives() == Some(lives) => Ok(Answer::Merged {
                trail: partner.trail_received,
            }),
            _ => Err(Refusal::OtherLife.into()),
        })
    }

    fn standing(&self) -> Standing {
        let leadership = self.raft.leadership().borrow().clone();
        let config = self.raft.config().borrow().clone();
        self.raft.state().read(|state| {
            let partner = state.partner();
            Standing {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                level: state.level(),
                pepper: self.pepper.name(),
                proof: self.master_key.seal(PROOF, &[]),
                now_ms: wall_ms(),
                term: leadership.leader.map(|_| leadership.term),
                leads: leadership.here,
                life: partner.and_then(|partner| partner.own_life),
                first_met: partner.and_then(|partner| partner.met.first().copied()),
                lives: state.lives(),
                heads: partner
                    .map(|partner| partner.feeds.map(|feed| feed.head))
                    .unwrap_or_default(),
                backlog: Backlog::of(state, self.raft.clock().now().ms()),
                revoked: config
                    .revoked
                    .iter()
                    .filter(|revoked| revoked.role == Role::Controller)
                    .collect(),
            }
        })
    }
}
