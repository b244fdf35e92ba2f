//! The leader's work: it recognizes the partner's lives (`lives`), sends the feeds, and compares digests.
//!
//! All progress is in the replicated state, so the next leader continues where this one stops, and a
//! deposed one can do no harm.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_admin_types::sites::Comparison;
use izar_common::clock::wall_ms;
use izar_common::planted::Bug;
use izar_common::tasks::spawn_blocking;
use izar_consensus::texts::Texts;
use izar_state::base::text::TextId;
use izar_state::partner::{Feed, Partner};
use izar_state::sites::digest::{Bucket, Digest, Horizon};
use izar_state::sites::feed::Shipment;
use izar_state::sites::merge::SharedRow;
use izar_state::sites::{Order, Refusal};
use izar_state::{State, audit};
use tokio::time::{sleep, timeout};

use super::protocol::{Answer, Failure, Request};
use super::trail::Trail;
use super::{Link, Sites, order, report, wait};

/// How long changes that nobody waits for are collected. Each shipment costs a commit at both sites.
const COLLECT: Duration = Duration::from_millis(200);
/// Pause after a failure.
const RETRY: Duration = Duration::from_millis(100);
/// Pause after texts or audit records could not be read.
const READ_AGAIN: Duration = Duration::from_secs(3);
/// Bytes of rows in a shipment. With the audit records, it must fit into a command.
const ROW_BYTES: usize = 1 << 20;
/// Rows that expire within this time are not compared.
const EXPIRING_MS: u64 = 600_000;

impl Sites {
    /// Compares the sites' rows now.
    pub async fn compare(&self) -> Result<Comparison, Failure> {
        let [ours, theirs] = self.link()?.digests().await?;
        Ok(Comparison {
            differing: ours.differences(&theirs).len(),
            unsettled: ours.unsettled() + theirs.unsettled(),
        })
    }
}

impl Link {
    /// Does the leader's work whenever this controller leads. Cancellation-safe.
    pub(super) async fn lead(&self) {
        let mut leadership = self.raft.leadership();
        while leadership.wait_for(|now| now.here).await.is_ok() {
            tokio::select! {
                _ = leadership.wait_for(|now| !now.here) => {}
                () = self.follow_lives() => {}
                () = self.forward(Feed::Decisions) => {}
                () = self.forward(Feed::Traffic) => {}
                () = self.forward(Feed::Texts) => {}
                () = self.repair() => {}
            }
        }
    }

    /// This site's digest, with everything that was committed before this call.
    pub(super) async fn digest(&self, horizon: Horizon) -> Result<Digest, Failure> {
        self.raft.read_index().await.map_err(Failure::other)?;
        let state = self.raft.state().clone();
        if !state.read(|state| state.partner().is_some_and(Partner::is_filled)) {
            return Err(Failure::other(
                "the sites are still exchanging their data; see: izar sites",
            ));
        }
        spawn_blocking(move || state.shared_digest(horizon))
            .await
            .map_err(Failure::other)
    }

    async fn forward(&self, feed: Feed) {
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

    /// Sends one shipment. Returns whether it left nothing behind.
    async fn ship(&self, feed: Feed, trail: &mut Trail) -> Result<bool, Failure> {
        self.contacts
            .best()
            .and(self.raft.state().read(State::lives))
            .ok_or(Failure::Unreachable)?;
        let made_ms = self.raft.clock().now().ms();
        let Some((mut shipment, records)) = self
            .raft
            .state()
            .read(|state| state.next_shipment(feed, ROW_BYTES))
        else {
            return Ok(true);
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

        let request = Request::Merge(shipment.clone().into());
        let trail = match self.contacts.ask(&request).await {
            Ok(Answer::Merged { trail }) => trail,
            Ok(_) => return Err(Failure::Version),
            Err(Failure::Unreachable) if Bug::ForgetsLostShipment.is_planted() => 0,
            Err(failure) => return Err(failure),
        };
        let receipt = shipment.receipt(&records, made_ms, trail);
        let is_complete = receipt.complete_at_ms.is_some();
        let is_stuck = match feed {
            Feed::Texts => !receipt.unread.is_empty(),
            _ => shipment.rows.is_empty() && !records.is_empty() && trail < *records.start(),
        };
        order(&self.raft, Order::Acknowledge(receipt)).await?;
        if is_stuck {
            sleep(READ_AGAIN).await;
        }
        Ok(is_complete)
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

    /// Resends the rows of buckets that show the same difference twice in a row. The partner's
    /// leader does the same with its rows.
    async fn repair(&self) {
        let mut before = BTreeSet::new();
        loop {
            sleep(Duration::from_secs(self.settings.compare_s)).await;
            let now = self
                .digests()
                .await
                .map(|[ours, theirs]| ours.differences(&theirs))
                .unwrap_or_default();
            let buckets: BTreeSet<Bucket> = now
                .intersection(&before)
                .map(|(bucket, _)| *bucket)
                .collect();
            before = now;
            if !buckets.is_empty() {
                log::warn!(buckets = buckets.len(); "the sites have different rows; sending them again");
                // If this fails, the next comparison finds them again.
                let _ = order(&self.raft, Order::Repair(buckets)).await;
            }
        }
    }

    async fn digests(&self) -> Result<[Digest; 2], Failure> {
        let lives = self
            .contacts
            .best()
            .ok_or(Failure::Unreachable)?
            .standing
            .lives;
        if lives.is_none()
            || lives.map(|lives| lives.reversed()) != self.raft.state().read(State::lives)
        {
            return Err(Failure::other(
                "the sites are not paired yet; see: izar sites",
            ));
        }
        let horizon = Horizon {
            expires_ms: wall_ms() + EXPIRING_MS,
            day: report::recent_day(),
        };
        let request = Request::Digest(horizon);
        match tokio::try_join!(self.digest(horizon), self.contacts.ask(&request))? {
            (ours, Answer::Digest(theirs)) => Ok([ours, theirs]),
            _ => Err(Failure::Version),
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
