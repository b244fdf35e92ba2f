//! Sends the partner the audit records of ended lives that it lacks, and receives them.
//!
//! `state/sites/trail_return` keeps the progress, so any leader continues where another stopped. `copies` reads the
//! records from the disk.

mod copies;
mod index;
#[cfg(test)]
mod tests;

use std::time::Duration;

use izar_common::tasks::spawn_blocking;
use izar_common::wire::Extensible;
use izar_consensus::store::StoreReader;
use izar_state::ReplicatedState;
use izar_state::sites::trail_return::{TrailReturn, TrailReturnCommand, TrailReturnReceipt};
use izar_state::sites::{CrossSiteRejection, PartnerSiteCommand};
use tokio::time::{Instant, sleep};

use super::protocol::{PartnerRequest, PartnerRequestError, PartnerResponse};
use super::{PartnerLinkShared, propose, trail};
use copies::{CopiedTrailReader, NextPart, WantedRecords};

/// How often the leader looks for something to do, and the pause after a failure.
const TRAIL_RETURN_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl PartnerLinkShared {
    /// Returns trails whenever the partner lacks some. For the leader. Cancellation-safe.
    pub(super) async fn return_trails(&self) {
        let mut reader = None;
        loop {
            let started = Instant::now();
            let pause = match self.advance_trail_return(&mut reader).await {
                // Live traffic gets the link, the disks and both logs at least half of the time.
                Ok(true) => started.elapsed(),
                Ok(false)
                | Err(
                    PartnerRequestError::Unreachable
                    | PartnerRequestError::Refused(
                        CrossSiteRejection::OtherLife
                        | CrossSiteRejection::NoPartner
                        | CrossSiteRejection::CatchingUp,
                    ),
                ) => TRAIL_RETURN_POLL_INTERVAL,
                Err(failure) => {
                    self.contacts
                        .report_problem("returning audit records", failure);
                    4 * TRAIL_RETURN_POLL_INTERVAL
                }
            };
            sleep(pause).await;
        }
    }

    /// Commits what the partner has sent, and tells it how far this site has each trail.
    pub(super) async fn receive_trails(
        &self,
        message: TrailReturn,
    ) -> Result<PartnerResponse, PartnerRequestError> {
        let _reservation = if message.frames().is_empty() {
            None
        } else {
            self.check_readable(message.frames())?;
            let reserved = self.raft.reserve_disk_space(None, message.weight()).await;
            Some(reserved.map_err(PartnerRequestError::other)?)
        };
        let lives = message.lives;
        self.propose_trails(TrailReturnCommand::Receive(Extensible(message)))
            .await?;
        let trails = self.raft.state().read(ReplicatedState::trail_extents);
        let receipt = TrailReturnReceipt { lives, trails };
        Ok(PartnerResponse::Trails(Extensible(receipt)))
    }

    /// The hash of a record of this site's own trail; `None` if it has expired or is lost.
    pub(super) async fn own_record_hash(
        &self,
        seq: u64,
    ) -> Result<PartnerResponse, PartnerRequestError> {
        let disk = self.flushed_disk().await?;
        // After a restore, this controller may still be fetching old segments from the others.
        let may_skip = self.started_at.elapsed() > trail::UNREADABLE_AUDIT_SEGMENT_SKIP_TIMEOUT;
        let hash = spawn_blocking(move || trail::own_record_hash(&disk, seq, may_skip)).await;
        let hash = hash.map_err(PartnerRequestError::other)?;
        hash.map(PartnerResponse::RecordHash)
            .map_err(PartnerRequestError::other)
    }

    /// Takes one step. Returns whether the next one can follow at once.
    async fn advance_trail_return(
        &self,
        reader: &mut Option<CopiedTrailReader>,
    ) -> Result<bool, PartnerRequestError> {
        let state = self.raft.state();
        let contact = self.contacts.best();
        let Some(lives) = contact.and(state.read(ReplicatedState::lives)) else {
            return Ok(false);
        };

        if let Some(life) = state.read(ReplicatedState::unmeasured_life) {
            let disk = self.flushed_disk().await?;
            let last = spawn_blocking(move || index::last_record_on_disk(&disk, life)).await;
            let last = last.map_err(PartnerRequestError::other)?;
            let measure =
                TrailReturnCommand::Measure(life, last.map_err(PartnerRequestError::other)?);
            return self.propose_trails(measure).await.map(|()| true);
        }

        // The first message has no records. It tells both sites what they lack.
        let mut part = None;
        if state.read(|state| state.returned_through(lives.from).is_some()) {
            let wanted = state.read(|state| WantedRecords::of(state, self.audit_retention_ms));
            let Some(wanted) = wanted else {
                *reader = None;
                return Ok(false);
            };
            part = match self.read_part(wanted, reader).await? {
                NextPart::Ready(part) => Some(part),
                NextPart::Searching => return Ok(true),
                NextPart::Compare(seq) => {
                    let request = PartnerRequest::RecordHash(seq);
                    let PartnerResponse::RecordHash(hash) = self.contacts.request(&request).await?
                    else {
                        return Err(PartnerRequestError::Version);
                    };
                    reader.get_or_insert_default().compare(seq, hash);
                    return Ok(true);
                }
            };
        }
        let message = TrailReturn {
            lives,
            trails: state.read(ReplicatedState::trail_extents),
            part,
        };
        let request = PartnerRequest::Trails(Extensible(message));
        let PartnerResponse::Trails(receipt) = self.contacts.request(&request).await? else {
            return Err(PartnerRequestError::Version);
        };
        self.propose_trails(TrailReturnCommand::Acknowledge(receipt))
            .await
            .map(|()| true)
    }

    async fn read_part(
        &self,
        wanted: WantedRecords,
        slot: &mut Option<CopiedTrailReader>,
    ) -> Result<NextPart, PartnerRequestError> {
        let mut reader = slot.take().unwrap_or_default();
        let disk = if reader.is_reading(&wanted) {
            self.raft.disk_reader()
        } else {
            self.flushed_disk().await?
        };
        let read = spawn_blocking(move || (reader.next_part(&disk, &wanted), reader));
        let (part, reader) = read.await.map_err(PartnerRequestError::other)?;
        *slot = Some(reader);
        part.map_err(PartnerRequestError::other)
    }

    async fn flushed_disk(&self) -> Result<StoreReader, PartnerRequestError> {
        let disk = self.raft.wait_for_flush().await;
        disk.map_err(PartnerRequestError::other)
    }

    async fn propose_trails(&self, command: TrailReturnCommand) -> Result<(), PartnerRequestError> {
        propose(&self.raft, PartnerSiteCommand::Trails(command)).await
    }
}
