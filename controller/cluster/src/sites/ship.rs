//! Sends a feed to the partner, one shipment at a time.

use std::ops::RangeInclusive;
use std::time::Duration;

use izar_common::planted::Bug;
use izar_common::tasks::spawn_blocking;
use izar_consensus::texts::Texts;
use izar_state::base::text::TextId;
use izar_state::partner::Feed;
use izar_state::sites::feed::Shipment;
use izar_state::sites::merge::SharedRow;
use izar_state::sites::{Order, Refusal};
use izar_state::{State, audit};
use tokio::time::{sleep, timeout};

use super::protocol::{Answer, Failure, Request};
use super::trail::Trail;
use super::{Link, order, wait};

/// How long changes that nobody waits for are collected. Each shipment costs a commit at both sites.
const COLLECT: Duration = Duration::from_millis(200);
/// Pause after a failure.
const RETRY: Duration = Duration::from_millis(100);
/// Pause after texts or audit records could not be read.
const READ_AGAIN: Duration = Duration::from_secs(3);
/// Bytes of rows in a shipment, and so in one round trip. They must fit into a command of 4 MiB together with
/// the audit records, even if compression makes those larger.
const ROW_BYTES: usize = (4 << 20) - audit::ENVELOPE_BYTES * 9 / 8;

/// A shipment with its texts and audit records, ready to be sent.
struct Parcel {
    shipment: Shipment,
    /// The records that were outstanding.
    records: RangeInclusive<u64>,
    made_ms: u64,
}

impl Link {
    /// Keeps the partner up to date with a feed. Cancellation-safe.
    pub(super) async fn forward(&self, feed: Feed) {
        let is_urgent = |state: &State| match feed {
            Feed::Decisions => state.unacknowledged_count(feed) > 0,
            Feed::Traffic => state.is_trail_awaited(),
            Feed::Texts => false,
        };
        let mut trail = Trail::default();
        loop {
            match self.ship(feed, &mut trail).await {
                Ok(true) => drop(timeout(COLLECT, wait::until(&self.raft, is_urgent)).await),
                Ok(false) => {}
                // The partner has not recognized this life yet, or the cause is reported elsewhere.
                Err(
                    Failure::Unreachable
                    | Failure::Refused(Refusal::OtherLife | Refusal::NoPartner),
                ) => sleep(RETRY).await,
                Err(Failure::Refused(Refusal::MissingTurns(contexts))) => {
                    // If this fails, the next shipment is refused in the same way.
                    let _ = order(&self.raft, Order::Resend(contexts)).await;
                    sleep(RETRY).await;
                }
                Err(failure) => {
                    self.contacts.complain("sending", failure);
                    sleep(5 * RETRY).await;
                }
            }
        }
    }

    /// Sends a shipment, and those that follow it in a backlog. Returns whether they left nothing behind.
    async fn ship(&self, feed: Feed, trail: &mut Trail) -> Result<bool, Failure> {
        self.contacts
            .best()
            .and(self.raft.state().read(State::lives))
            .ok_or(Failure::Unreachable)?;
        let first = |state: &State| state.next_shipment(feed, ROW_BYTES);
        let Some(mut parcel) = self.pack(first, trail).await? else {
            return Ok(true);
        };
        let mut earlier = None;
        loop {
            let Parcel {
                shipment,
                records,
                made_ms,
            } = &parcel;
            // Receipts must be committed in order, because each names the texts that its shipment lacked.
            let prepare_next = async {
                if let Some(receipt) = earlier.take() {
                    order(&self.raft, Order::Acknowledge(receipt)).await?;
                }
                let following = |state: &State| state.following_shipment(shipment, ROW_BYTES);
                // A failure is reported when these rows are the first.
                Ok::<_, Failure>(self.pack(following, trail).await.ok().flatten())
            };
            let (last_record, next) = tokio::join!(self.deliver(shipment), prepare_next);
            let receipt = shipment.receipt(records, *made_ms, last_record?);
            if let Some(next) = next? {
                (earlier, parcel) = (Some(receipt), next);
                continue;
            }

            let is_complete = receipt.complete_at_ms.is_some();
            let is_stuck = match feed {
                Feed::Texts => !receipt.unread.is_empty(),
                _ => {
                    shipment.rows.is_empty()
                        && !records.is_empty()
                        && receipt.trail < *records.start()
                }
            };
            order(&self.raft, Order::Acknowledge(receipt)).await?;
            if is_stuck {
                sleep(READ_AGAIN).await;
            }
            return Ok(is_complete);
        }
    }

    /// Adds dates, audit records and texts to the shipment that `choose` finds.
    async fn pack(
        &self,
        choose: impl FnOnce(&State) -> Option<(Shipment, RangeInclusive<u64>)>,
        trail: &mut Trail,
    ) -> Result<Option<Parcel>, Failure> {
        let made_ms = self.raft.clock().now().ms();
        let Some((mut shipment, records)) = self.raft.state().read(choose) else {
            return Ok(None);
        };
        self.raft
            .state()
            .read(|state| state.date_shipment(&mut shipment, made_ms));
        // A single row that is larger than usual leaves no room for records.
        if !records.is_empty() && shipment.weight() <= ROW_BYTES {
            shipment.trail = audit::pack(
                &trail
                    .read(&self.raft, &records)
                    .await
                    .map_err(Failure::other)?,
            );
        }
        if shipment
            .rows
            .iter()
            .any(|row| matches!(row, SharedRow::Exchange(..) | SharedRow::Part(..)))
        {
            let texts = self.raft.texts().clone();
            shipment = spawn_blocking(move || with_texts(shipment, &texts))
                .await
                .map_err(Failure::other)?;
            self.add_objects(&mut shipment).await;
        }
        Ok(Some(Parcel {
            shipment,
            records,
            made_ms,
        }))
    }

    /// Has the partner commit a shipment. Returns the last audit record that it has then.
    async fn deliver(&self, shipment: &Shipment) -> Result<u64, Failure> {
        let request = Request::Merge(shipment.clone().into());
        match self.contacts.ask(&request).await {
            Ok(Answer::Merged { trail }) => Ok(trail),
            Ok(_) => Err(Failure::Version),
            Err(Failure::Unreachable) if Bug::ForgetsLostShipment.is_planted() => Ok(0),
            Err(failure) => Err(failure),
        }
    }

    /// Replaces pointers by full texts, because the partner must not depend on this site's object store. What
    /// cannot be read now is sent again later.
    async fn add_objects(&self, shipment: &mut Shipment) {
        for row in &mut shipment.rows {
            if let SharedRow::Part(part, sealed) = row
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
                        .complain("reading objects", Failure::other(error)),
                }
            }
        }
    }
}

/// Adds the texts of exchanges and items. One that cannot be read must not hold up other tenants, so it follows in
/// [`Feed::Texts`].
fn with_texts(mut shipment: Shipment, texts: &Texts) -> Shipment {
    for row in &mut shipment.rows {
        let (id, sealed) = match row {
            SharedRow::Exchange(exchange, sealed) => (TextId::exchange(exchange.turn), sealed),
            SharedRow::Part(part, sealed) => (part.text(), sealed),
            _ => continue,
        };
        if let Ok(Some(text)) = texts.read(id) {
            *sealed = text.into();
        }
    }
    shipment
}
