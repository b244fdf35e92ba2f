//! Messages between the controllers of two sites: one request and one response on each stream.
//!
//! A later version adds variants, and uses them once [`PartnerControllerStatus::level`] shows that the partner knows
//! them.

use std::time::Duration;

use izar_common::id::{Hash, TurnId};
use izar_common::quic::{self, PeerConnection};
use izar_common::tls::Revocation;
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::peer::ControllerAddressList;
use izar_common::wire::{Extensible, WireMessage};
use izar_state::partner::PartnerReplicationFeed;
use izar_state::sites::digest::{AntiEntropyDigest, AntiEntropyExpiryCutoff};
use izar_state::sites::feed::{CrossSiteRowBatch, ReplicationBacklog};
use izar_state::sites::trail_return::{TrailReturn, TrailReturnReceipt};
use izar_state::sites::{CrossSiteRejection, DrillFault, SenderReceiverSiteLives, SiteLife};
use izar_state::turns::quota_shares::QuotaTransferRequest;
use serde::{Deserialize, Serialize};

/// The longest round trip: the largest shipment at 1 Mbit/s. A dead connection is noticed within 3 s.
pub(super) const PARTNER_REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
/// The associated data under which [`PartnerControllerStatus::proof`] is sealed.
pub const MASTER_KEY_PROOF_AAD: &[u8] = b"partner site";

/// What a controller asks of the other site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PartnerRequest {
    Standing,
    Merge(Box<CrossSiteRowBatch>),
    HandOver(QuotaTransferRequest),
    Digest(AntiEntropyExpiryCutoff),
    Inquire(PartnerStatusQuery),
    Drill {
        fault: DrillFault,
        seconds: u64,
    },
    Controllers,
    /// When was its oldest setting made?
    FirstSetting,
    /// A question about carrying on alone, as JSON.
    Survival(String),
    Trails(Extensible<TrailReturn>),
    /// What is the hash of the record with this number in its own trail?
    RecordHash(u64),
}

/// What an operator wants to know about the other site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartnerStatusQuery {
    Status,
    Erasures,
    Explain(TurnId),
    MasterKey,
}

/// The response to a [`PartnerRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PartnerResponse {
    Failed(PartnerRequestError),
    Done,
    Standing(Box<PartnerControllerStatus>),
    /// The shipment is committed, and the audit trail is there through this record.
    Merged {
        trail: u64,
    },
    Digest(AntiEntropyDigest),
    Json(String),
    Controllers(Extensible<ControllerAddressList>),
    /// In Unix milliseconds; `None` if it has no setting.
    FirstSetting(Option<u64>),
    Trails(Extensible<TrailReturnReceipt>),
    /// `None` if it does not have the record.
    RecordHash(Option<Hash>),
}

/// A controller's description of itself and its site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PartnerControllerStatus {
    pub version: String,
    /// The feature level of its site.
    pub level: u16,
    /// The name of its current pepper.
    pub pepper: Hash,
    /// An empty text, sealed under its master key.
    pub proof: Vec<u8>,
    pub now_ms: u64,
    /// `None` unless it knows a leader.
    pub term: Option<u64>,
    pub leads: bool,
    pub life: Option<SiteLife>,
    /// The earliest life of the requesting site that it has seen.
    pub first_met: Option<SiteLife>,
    /// The lives that `heads` belong to.
    pub lives: Option<SenderReceiverSiteLives>,
    /// By [`PartnerReplicationFeed`].
    pub heads: [u64; PartnerReplicationFeed::ALL.len()],
    pub backlog: ReplicationBacklog,
    /// Certificates of its site's controllers that must be refused.
    pub revoked: Vec<Revocation>,
}

/// Why a request to the partner failed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum PartnerRequestError {
    #[error("the other site is unreachable or has no quorum")]
    Unreachable,
    #[error(transparent)]
    Refused(#[from] CrossSiteRejection),
    #[error(
        "cannot decode a message, so one site must be running a newer version; upgrade the older site"
    )]
    Version,
    #[error("{0}")]
    Other(String),
}

impl WireMessage for PartnerRequest {
    const MESSAGE_TYPE: u16 = 73;
    const MAX_PAYLOAD_BYTES: usize = 8 << 20;
}

impl WireMessage for PartnerResponse {
    const MESSAGE_TYPE: u16 = 74;
    const MAX_PAYLOAD_BYTES: usize = 8 << 20;
}

impl PartnerRequestError {
    pub(super) fn other(error: impl std::fmt::Display) -> Self {
        Self::Other(format!("{error:#}"))
    }
}

/// Sends a request and waits for its response. Cancellation-safe, but the request may still take effect.
pub async fn send_request(
    connection: &PeerConnection,
    request: &PartnerRequest,
) -> Result<PartnerResponse, PartnerRequestError> {
    let round_trip = async {
        let (mut tx, mut rx) = connection.open_bi(StreamKind::Partner).await.ok()?;
        let priority = match request {
            // Like model files.
            PartnerRequest::Trails(message) if message.part.is_some() => -1,
            PartnerRequest::Merge(shipment)
                if shipment.feed != PartnerReplicationFeed::Decisions =>
            {
                0
            }
            _ => 1,
        };
        let _ = tx.get_mut().set_priority(priority);
        tx.send(request).await.ok()?;
        quic::finish(&mut tx);
        Some(rx.expect().await)
    };
    match tokio::time::timeout(PARTNER_REQUEST_TIMEOUT, round_trip)
        .await
        .ok()
        .flatten()
    {
        Some(Ok(PartnerResponse::Failed(failure))) => Err(failure),
        Some(Ok(response)) => Ok(response),
        Some(Err(error)) if !error.is_disconnect() => Err(PartnerRequestError::Version),
        _ => Err(PartnerRequestError::Unreachable),
    }
}
