//! Replicates a feed to the partner, one shipment at a time.

use std::ops::RangeInclusive;
use std::time::Duration;

use izar_common::planted_bugs::PlantedBug;
use izar_common::tasks::spawn_blocking;
use izar_consensus::texts::SealedTextStore;
use izar_state::base::text::SealedTextId;
use izar_state::partner::PartnerReplicationFeed;
use izar_state::sites::feed::CrossSiteRowBatch;
use izar_state::sites::merge::SiteSharedRow;
use izar_state::sites::{CrossSiteRejection, PartnerSiteCommand};
use izar_state::{ReplicatedState, audit};
use tokio::time::{sleep, timeout};

use super::protocol::{PartnerRequest, PartnerRequestError, PartnerResponse};
use super::trail::PartnerShipmentAuditReader;
use super::{PartnerLinkShared, propose, wait};

/// How long changes that nobody waits for are collected. Each shipment costs a commit at both sites.
const PARTNER_SHIPMENT_BATCHING_DELAY: Duration = Duration::from_millis(200);
/// Pause after a failure.
const PARTNER_SHIPMENT_RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Pause after texts or audit records could not be read.
const PARTNER_SHIPMENT_READ_ERROR_BACKOFF: Duration = Duration::from_secs(3);
/// Bytes of rows in a shipment, and so in one round trip. They must fit into a command of 4 MiB together with
/// the audit records, even if compression makes those larger.
const MAX_PARTNER_SHIPMENT_BYTES: usize = (4 << 20) - audit::MAX_AUDIT_ENVELOPE_BYTES * 9 / 8;

/// A shipment with its texts and audit records, ready to be sent.
struct PreparedPartnerShipment {
    shipment: CrossSiteRowBatch,
    /// The records that were outstanding.
    records: RangeInclusive<u64>,
    created_ms: u64,
}

impl PartnerLinkShared {
    /// Keeps the partner up to date with a feed. Cancellation-safe.
    pub(super) async fn replicate_feed(&self, feed: PartnerReplicationFeed) {
        let is_urgent = |state: &ReplicatedState| match feed {
            PartnerReplicationFeed::Decisions => state.unacknowledged_count(feed) > 0,
            PartnerReplicationFeed::Traffic => state.is_trail_awaited(),
            PartnerReplicationFeed::Texts => false,
        };
        let mut trail_reader = PartnerShipmentAuditReader::default();
        loop {
            match self.ship(feed, &mut trail_reader).await {
                Ok(true) => drop(
                    timeout(
                        PARTNER_SHIPMENT_BATCHING_DELAY,
                        wait::wait_until(&self.raft, is_urgent),
                    )
                    .await,
                ),
                Ok(false) => {}
                // The partner has not recognized this life yet, or the cause is reported elsewhere.
                Err(
                    PartnerRequestError::Unreachable
                    | PartnerRequestError::Refused(
                        CrossSiteRejection::OtherLife | CrossSiteRejection::NoPartner,
                    ),
                ) => sleep(PARTNER_SHIPMENT_RETRY_BACKOFF).await,
                Err(PartnerRequestError::Refused(CrossSiteRejection::MissingTurns(contexts))) => {
                    // If this fails, the next shipment is refused in the same way.
                    let _ = propose(&self.raft, PartnerSiteCommand::Resend(contexts)).await;
                    sleep(PARTNER_SHIPMENT_RETRY_BACKOFF).await;
                }
                Err(failure) => {
                    self.contacts.report_problem("sending", failure);
                    sleep(5 * PARTNER_SHIPMENT_RETRY_BACKOFF).await;
                }
            }
        }
    }

    /// Sends a shipment, and those that follow it in a backlog. Returns whether they left nothing behind.
    async fn ship(
        &self,
        feed: PartnerReplicationFeed,
        trail_reader: &mut PartnerShipmentAuditReader,
    ) -> Result<bool, PartnerRequestError> {
        self.contacts
            .best()
            .and(self.raft.state().read(ReplicatedState::lives))
            .ok_or(PartnerRequestError::Unreachable)?;
        let first = |state: &ReplicatedState| state.next_shipment(feed, MAX_PARTNER_SHIPMENT_BYTES);
        let Some(mut prepared) = self.prepare_shipment(first, trail_reader).await? else {
            return Ok(true);
        };
        let mut pending_ack = None;
        loop {
            let PreparedPartnerShipment {
                shipment,
                records,
                created_ms,
            } = &prepared;
            // Acknowledgements must be committed in order, because each names the texts that its shipment lacked.
            let prepare_next = async {
                if let Some(receipt) = pending_ack.take() {
                    propose(&self.raft, PartnerSiteCommand::Acknowledge(receipt)).await?;
                }
                let following = |state: &ReplicatedState| {
                    state.following_shipment(shipment, MAX_PARTNER_SHIPMENT_BYTES)
                };
                // A failure is reported when these rows are the first.
                Ok::<_, PartnerRequestError>(
                    self.prepare_shipment(following, trail_reader)
                        .await
                        .ok()
                        .flatten(),
                )
            };
            let (last_record, next) = tokio::join!(self.deliver(shipment), prepare_next);
            let receipt = shipment.to_ack(records, *created_ms, last_record?);
            if let Some(next) = next? {
                pending_ack = Some(receipt);
                prepared = next;
                continue;
            }

            let is_complete = receipt.complete_at_ms.is_some();
            let is_stuck = match feed {
                PartnerReplicationFeed::Texts => !receipt.unread.is_empty(),
                _ => {
                    shipment.rows.is_empty()
                        && !records.is_empty()
                        && receipt.trail < *records.start()
                }
            };
            propose(&self.raft, PartnerSiteCommand::Acknowledge(receipt)).await?;
            if is_stuck {
                sleep(PARTNER_SHIPMENT_READ_ERROR_BACKOFF).await;
            }
            return Ok(is_complete);
        }
    }

    /// Adds dates, audit records and texts to the shipment that `choose` finds.
    async fn prepare_shipment(
        &self,
        choose: impl FnOnce(&ReplicatedState) -> Option<(CrossSiteRowBatch, RangeInclusive<u64>)>,
        trail_reader: &mut PartnerShipmentAuditReader,
    ) -> Result<Option<PreparedPartnerShipment>, PartnerRequestError> {
        let created_ms = self.raft.clock().now().ms();
        let Some((mut shipment, records)) = self.raft.state().read(choose) else {
            return Ok(None);
        };
        self.raft
            .state()
            .read(|state| state.convert_shipment_deadlines(&mut shipment, created_ms));
        // A single row that is larger than usual leaves no room for records.
        if !records.is_empty() && shipment.weight() <= MAX_PARTNER_SHIPMENT_BYTES {
            shipment.trail = audit::compress_frames(
                &trail_reader
                    .read(&self.raft, &records)
                    .await
                    .map_err(PartnerRequestError::other)?,
            );
        }
        if shipment
            .rows
            .iter()
            .any(|row| matches!(row, SiteSharedRow::Exchange(..) | SiteSharedRow::Part(..)))
        {
            let texts = self.raft.text_store().clone();
            shipment = spawn_blocking(move || with_texts(shipment, &texts))
                .await
                .map_err(PartnerRequestError::other)?;
            self.inline_objects(&mut shipment).await;
        }
        Ok(Some(PreparedPartnerShipment {
            shipment,
            records,
            created_ms,
        }))
    }

    /// Has the partner commit a shipment. Returns the last audit record that it has then.
    async fn deliver(&self, shipment: &CrossSiteRowBatch) -> Result<u64, PartnerRequestError> {
        let request = PartnerRequest::Merge(shipment.clone().into());
        match self.contacts.request(&request).await {
            Ok(PartnerResponse::Merged { trail }) => Ok(trail),
            Ok(_) => Err(PartnerRequestError::Version),
            Err(PartnerRequestError::Unreachable)
                if PlantedBug::ForgetsLostShipment.is_planted() =>
            {
                Ok(0)
            }
            Err(failure) => Err(failure),
        }
    }

    /// Replaces pointers by full texts, because the partner must not depend on this site's object store. What
    /// cannot be read now is sent again later.
    async fn inline_objects(&self, shipment: &mut CrossSiteRowBatch) {
        for row in &mut shipment.rows {
            if let SiteSharedRow::Part(part, sealed) = row
                && !sealed.is_empty()
            {
                match self
                    .objects
                    .full_text(part, std::mem::take(sealed).into())
                    .await
                {
                    Ok(full) => *sealed = full.into(),
                    Err(error) => self
                        .contacts
                        .report_problem("reading objects", PartnerRequestError::other(error)),
                }
            }
        }
    }
}

/// Adds the texts of exchanges and items. One that cannot be read must not hold up other tenants, so it follows in
/// [`PartnerReplicationFeed::Texts`].
fn with_texts(mut shipment: CrossSiteRowBatch, texts: &SealedTextStore) -> CrossSiteRowBatch {
    for row in &mut shipment.rows {
        let (id, sealed) = match row {
            SiteSharedRow::Exchange(exchange, sealed) => {
                (SealedTextId::exchange(exchange.turn), sealed)
            }
            SiteSharedRow::Part(part, sealed) => (part.text_id(), sealed),
            _ => continue,
        };
        if let Ok(Some(text)) = texts.read(id) {
            *sealed = text.into();
        }
    }
    shipment
}
