//! Messages between the controllers of two sites: one request and one answer on each stream.
//!
//! A later version adds variants, and uses them once [`Standing::level`] shows that the partner knows them.

use std::time::Duration;

use izar_common::id::{Hash, TurnId};
use izar_common::quic::{self, Connection};
use izar_common::tls::Revocation;
use izar_common::wire::handshake::Open;
use izar_common::wire::peer::Controllers;
use izar_common::wire::{Tagged, Wire};
use izar_state::partner::Feed;
use izar_state::sites::digest::{Digest, Horizon};
use izar_state::sites::feed::{Backlog, Shipment};
use izar_state::sites::{Fault, Life, Lives, Refusal};
use izar_state::turns::rights::Need;
use serde::{Deserialize, Serialize};

/// The longest exchange: the largest shipment at 1 Mbit/s. A dead connection is noticed within 3 s.
pub(super) const LIMIT: Duration = Duration::from_secs(40);
/// The context under which [`Standing::proof`] is sealed.
pub const PROOF: &[u8] = b"partner site";

/// What a controller asks of the other site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Request {
    Standing,
    Merge(Box<Shipment>),
    HandOver(Need),
    Digest(Horizon),
    Inquire(Question),
    Drill {
        fault: Fault,
        seconds: u64,
    },
    /// Level 2.
    Controllers,
}

/// What an operator wants to know about the other site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    Status,
    Erasures,
    Explain(TurnId),
    /// Needs feature level 2.
    MasterKey,
}

/// The answer to a [`Request`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    Failed(Failure),
    Done,
    Standing(Box<Standing>),
    /// The shipment is committed, and the audit trail is there through this record.
    Merged {
        trail: u64,
    },
    Digest(Digest),
    Json(String),
    Controllers(Tagged<Controllers>),
}

/// A controller's description of itself and its site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Standing {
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
    pub life: Option<Life>,
    /// The earliest life of the requesting site that it has seen.
    pub first_met: Option<Life>,
    /// The lives that `heads` belong to.
    pub lives: Option<Lives>,
    /// By [`Feed`].
    pub heads: [u64; Feed::ALL.len()],
    pub backlog: Backlog,
    /// Certificates of its site's controllers that must be refused.
    pub revoked: Vec<Revocation>,
}

/// Why a request to the partner failed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    #[error("the other site is unreachable or has no quorum")]
    Unreachable,
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(
        "cannot decode a message, so one site must be running a newer version; upgrade the older site"
    )]
    Version,
    #[error("{0}")]
    Other(String),
}

impl Wire for Request {
    const TYPE: u16 = 73;
    const LIMIT: usize = 8 << 20;
}

impl Wire for Answer {
    const TYPE: u16 = 74;
    const LIMIT: usize = 8 << 20;
}

impl Failure {
    pub(super) fn other(error: impl std::fmt::Display) -> Self {
        Self::Other(format!("{error:#}"))
    }
}

/// Sends a request and waits for its answer. Cancellation-safe, but the request may still take effect.
pub async fn ask(connection: &Connection, request: &Request) -> Result<Answer, Failure> {
    let exchange = async {
        let (mut tx, mut rx) = connection.open_bi(Open::Partner).await.ok()?;
        if !matches!(request, Request::Merge(shipment) if shipment.feed != Feed::Decisions) {
            // Ahead of conversations, which are ahead of model files.
            let _ = tx.get_mut().set_priority(1);
        }
        tx.send(request).await.ok()?;
        quic::finish(&mut tx);
        Some(rx.expect().await)
    };
    match tokio::time::timeout(LIMIT, exchange).await.ok().flatten() {
        Some(Ok(Answer::Failed(failure))) => Err(failure),
        Some(Ok(answer)) => Ok(answer),
        Some(Err(error)) if !error.is_lost() => Err(Failure::Version),
        _ => Err(Failure::Unreachable),
    }
}
