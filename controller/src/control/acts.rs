//! `GET /v1/acts`: what administrators did, from the audit trail, newest first.

use axum::Json;
use axum::extract::State as Extract;
use serde::{Deserialize, Serialize};

use super::Shared;
use super::error::Error;
use super::listings::{Asked, query};
use crate::state::acts::Act;
use crate::state::audit::{self, Event};
use crate::state::store::{Reader, Segment};

/// Acts on one page.
const PAGE: usize = 100;
/// Segments that are searched for one page, so that a call takes seconds at most.
const SEGMENTS: usize = 16;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Wanted {
    /// Only records with a lower number.
    before: Option<u64>,
    stale: bool,
}

/// A page of acts. It can be empty although more follow.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Acts {
    pub acts: Vec<Line>,
    /// The value of `before` for the next page, if there may be one.
    pub next: Option<u64>,
}

/// An act with the number and the time of its record.
#[derive(Debug, Serialize, Deserialize)]
pub struct Line {
    pub seq: u64,
    pub at_ms: u64,
    #[serde(flatten)]
    pub act: Box<Act>,
}

pub(super) async fn list(
    Extract(control): Shared,
    asked: Asked<Wanted>,
) -> Result<Json<Acts>, Error> {
    let (Wanted { before, stale }, raft) = (query(asked)?, &control.parts.raft);
    let disk = if stale {
        raft.on_disk()
    } else {
        raft.durable().await?
    };
    let page = tokio::task::spawn_blocking(move || search(&disk, before.unwrap_or(u64::MAX)));
    let page = page.await.expect("reading does not panic");
    page.map(Json)
        .map_err(|error| Error::Internal(format!("{error:#}")))
}

fn search(disk: &Reader, before: u64) -> anyhow::Result<Acts> {
    let first_record = |segment: &Segment| match segment {
        Segment::Sealed { sealed, .. } => Some(sealed.first),
        Segment::Open { .. } => None,
    };
    let (trail, mut page) = (disk.trail()?, Acts::default());
    let older = trail
        .segments
        .iter()
        .rev()
        .filter(|segment| first_record(segment) < Some(before));
    for (searched, segment) in (1..).zip(older) {
        for record in audit::acts(&segment.read()?)?.into_iter().rev() {
            if let (Event::Administered { act }, true) = (record.what, record.seq < before) {
                page.acts.push(Line {
                    seq: record.seq,
                    at_ms: record.at.ms(),
                    act,
                });
            }
            if page.acts.len() == PAGE {
                return Ok(Acts {
                    next: Some(record.seq),
                    ..page
                });
            }
        }
        if searched == SEGMENTS {
            return Ok(Acts {
                next: first_record(segment),
                ..page
            });
        }
    }
    Ok(page)
}
