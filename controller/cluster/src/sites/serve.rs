//! Handles the requests of the partner's controllers. A request that does not decode is never proposed.

use std::net::SocketAddr;
use std::sync::Arc;

use izar_common::blob;
use izar_common::clock::wall_ms;
use izar_common::id::NodeRole;
use izar_common::quic::{self, PeerConnection, StreamReceiver, StreamSender};
use izar_common::tasks;
use izar_common::wire::Extensible;
use izar_common::wire::handshake::StreamKind;
use izar_consensus::raft::disk_space::DISK_RESERVATION_THRESHOLD_BYTES;
use izar_state::audit;
use izar_state::base::text::SealedTextId;
use izar_state::partner::PartnerReplicationFeed;
use izar_state::sites::feed::CrossSiteRowBatch;
use izar_state::sites::feed::ReplicationBacklog;
use izar_state::sites::merge::SiteSharedRow;
use izar_state::sites::{CrossSiteRejection, PartnerSiteCommand};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::timeout;

use super::protocol::{
    MASTER_KEY_PROOF_AAD, PARTNER_REQUEST_TIMEOUT, PartnerControllerStatus, PartnerRequest,
    PartnerRequestError, PartnerResponse, PartnerStatusQuery,
};
use super::wait::PARTNER_ACK_TIMEOUT;
use super::{PartnerLinkShared, propose};
use crate::kms;

/// Requests of one connection that are handled at the same time. Others wait.
const MAX_CONCURRENT_PARTNER_REQUESTS: usize = 256;

impl PartnerLinkShared {
    /// Handles requests until the connection closes. Cancellation-safe.
    pub(super) async fn serve(self: &Arc<Self>, connection: &PeerConnection) {
        let mut running = JoinSet::new();
        while let Ok((stream_kind, tx, rx)) = connection.accept_bi().await {
            running.spawn(tasks::reporting_panic(
                "partner-request",
                self.clone()
                    .serve_stream(connection.clone(), stream_kind, tx, rx),
            ));
            while running.try_join_next().is_some() {}
            if running.len() >= MAX_CONCURRENT_PARTNER_REQUESTS {
                running.join_next().await;
            }
        }
    }

    /// Errors only mean that the stream is gone, which the partner notices itself.
    async fn serve_stream(
        self: Arc<Self>,
        connection: PeerConnection,
        stream_kind: StreamKind,
        mut tx: StreamSender,
        mut rx: StreamReceiver,
    ) -> anyhow::Result<()> {
        let connection_id = connection.stable_id();
        let admitted = self.check_not_retired();
        if stream_kind == StreamKind::Blob {
            admitted?;
            self.check_accepted(connection_id).await?;
            return blob::serve_throttled(self.settings.model_mbit * 125_000, &self.store, tx, rx)
                .await;
        }
        let response = match timeout(PARTNER_REQUEST_TIMEOUT, rx.expect()).await? {
            Ok(request) => match admitted {
                Ok(()) => self.handle_request(connection_id, request).await,
                Err(refusal) => Err(refusal),
            },
            Err(error) if error.is_disconnect() => return Err(error.into()),
            Err(_) => {
                self.contacts
                    .report_problem("receiving", PartnerRequestError::Version);
                Err(PartnerRequestError::Version)
            }
        };
        let _ = tx.get_mut().set_priority(1);
        tx.send(&response.unwrap_or_else(PartnerResponse::Failed))
            .await?;
        quic::finish(&mut tx);
        Ok(())
    }

    async fn handle_request(
        &self,
        connection_id: usize,
        request: PartnerRequest,
    ) -> Result<PartnerResponse, PartnerRequestError> {
        // These come before the sites have accepted each other.
        if !matches!(
            request,
            PartnerRequest::Standing | PartnerRequest::FirstSetting
        ) {
            self.check_accepted(connection_id).await?;
        }
        match request {
            PartnerRequest::Standing => Ok(PartnerResponse::Standing(self.own_status().into())),
            PartnerRequest::FirstSetting => self.first_setting().await,
            PartnerRequest::Controllers => {
                let list = self.raft.membership().to_address_list(|member| {
                    let default_address =
                        SocketAddr::new(member.address.ip(), self.settings.listen.port());
                    member.partner_address.unwrap_or(default_address)
                });
                Ok(PartnerResponse::Controllers(Extensible(list)))
            }
            PartnerRequest::Merge(shipment) => self.merge_shipment(shipment).await,
            PartnerRequest::Trails(Extensible(message)) => self.receive_trails(message).await,
            PartnerRequest::RecordHash(seq) => self.own_record_hash(seq).await,
            PartnerRequest::HandOver(transfer) => {
                propose(&self.raft, PartnerSiteCommand::HandOver(transfer))
                    .await
                    .map(|()| PartnerResponse::Done)
            }
            PartnerRequest::Digest(cutoff) => {
                self.local_digest(cutoff).await.map(PartnerResponse::Digest)
            }
            PartnerRequest::Inquire(query) => {
                if matches!(query, PartnerStatusQuery::Erasures) {
                    // A controller that has not received an erasure would call it complete.
                    self.raft
                        .wait_for_flush()
                        .await
                        .map_err(PartnerRequestError::other)?;
                }
                let handler = self
                    .query_handler
                    .get()
                    .ok_or(PartnerRequestError::Unreachable)?;
                Ok(PartnerResponse::Json(handler(query).to_string()))
            }
            PartnerRequest::Survival(question) => self.answer_survival_question(question).await,
            PartnerRequest::Drill { fault, seconds } => self
                .schedule_drill(fault, seconds)
                .await
                .map(|()| PartnerResponse::Done),
        }
    }

    /// Waits until the controller at the other end has shown the same secrets, and the accepted life.
    pub(super) async fn check_accepted(
        &self,
        connection_id: usize,
    ) -> Result<(), PartnerRequestError> {
        let mut connections = self.contacts.connections.subscribe();
        let accepted = connections.wait_for(|connections| {
            connections
                .get(&connection_id)
                .is_some_and(|contact| !contact.is_other_life)
        });
        if timeout(PARTNER_ACK_TIMEOUT, accepted).await.is_ok() {
            return Ok(());
        }
        if connections.borrow().contains_key(&connection_id) {
            return Err(CrossSiteRejection::OtherLife.into());
        }
        Err(PartnerRequestError::other(
            "the other site has not accepted this site's pepper and master key",
        ))
    }

    async fn merge_shipment(
        &self,
        mut shipment: Box<CrossSiteRowBatch>,
    ) -> Result<PartnerResponse, PartnerRequestError> {
        if shipment.feed == PartnerReplicationFeed::Texts && self.objects.has_upload_backlog() {
            return Err(PartnerRequestError::other(
                "files wait for the other site's object store; run there: izar objects",
            ));
        }
        self.check_readable(&shipment.trail)?;

        // On a slow link, a text under the old master key can arrive after all others were resealed.
        let has_other_keys = self.master_key.accepted().count() > 1;
        for row in shipment.rows.iter_mut().filter(|_| has_other_keys) {
            let (tenant, id, sealed) = match row {
                SiteSharedRow::Exchange(exchange, sealed) => (
                    &exchange.tenant,
                    SealedTextId::exchange(exchange.turn),
                    sealed,
                ),
                SiteSharedRow::Part(part, sealed) => (&part.item.tenant, part.text_id(), sealed),
                _ => continue,
            };
            // A damaged text must not hold up the feed; its reader reports it.
            let _ = kms::reseal_incoming(&self.master_key, tenant, id, sealed);
        }

        // Erasures and revocations have a feed of their own, which this reservation never holds up.
        let is_data = |row: &SiteSharedRow| {
            matches!(row, SiteSharedRow::Exchange(..) | SiteSharedRow::Part(..))
        };
        let may_have_audited_texts = shipment.feed != PartnerReplicationFeed::Decisions
            && shipment.trail.len() > DISK_RESERVATION_THRESHOLD_BYTES;
        let _reservation = if may_have_audited_texts || shipment.rows.iter().any(is_data) {
            Some(
                self.raft
                    .reserve_disk_space(None, shipment.weight())
                    .await
                    .map_err(PartnerRequestError::other)?,
            )
        } else {
            None
        };
        let lives = shipment.lives.reversed();
        propose(&self.raft, PartnerSiteCommand::Merge(shipment)).await?;
        self.raft.state().read(|state| match state.partner() {
            Some(partner) if partner.lives() == Some(lives) => Ok(PartnerResponse::Merged {
                trail: partner.trail_received,
            }),
            _ => Err(CrossSiteRejection::OtherLife.into()),
        })
    }

    /// Checks that every member can read these compressed records, not only this one.
    pub(super) fn check_readable(&self, packed: &[u8]) -> Result<(), PartnerRequestError> {
        let level = self.raft.state().read(|state| state.level());
        let decodes = || {
            audit::decompress_frames(packed)
                .and_then(|frames| audit::decode(&frames))
                .is_ok_and(|records| records.iter().all(|record| record.what.level() <= level))
        };
        // Small shipments take less time than handing the other tasks to another thread.
        let is_readable = if packed.len() < 64 << 10 {
            decodes()
        } else {
            block_in_place(decodes)
        };
        if !is_readable {
            return Err(CrossSiteRejection::Unreadable.into());
        }
        Ok(())
    }

    fn own_status(&self) -> PartnerControllerStatus {
        let leadership = self.raft.leadership().borrow().clone();
        let config = self.raft.config().borrow().clone();
        self.raft.state().read(|state| {
            let partner = state.partner();
            PartnerControllerStatus {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                level: state.level(),
                pepper: self.pepper.fingerprint(),
                proof: self.master_key.seal(MASTER_KEY_PROOF_AAD, &[]),
                now_ms: wall_ms(),
                term: leadership.leader.map(|_| leadership.term),
                leads: leadership.is_leader,
                life: partner.and_then(|partner| partner.own_life),
                first_met: partner.and_then(|partner| partner.met.first().copied()),
                lives: state.lives(),
                heads: partner
                    .map(|partner| partner.feeds.map(|feed| feed.head))
                    .unwrap_or_default(),
                backlog: ReplicationBacklog::of(state, self.raft.clock().now().ms()),
                revoked: config
                    .revoked
                    .iter()
                    .filter(|revoked| revoked.role == NodeRole::Controller)
                    .collect(),
            }
        })
    }
}
