//! `GET /v1/acts`: what this site's administrators did, from the audit trail, newest first.

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::audit::{Acts, Line};
use izar_cluster::audit::search::{self, Query, Start};
use izar_state::audit::{Event, Position, Record};
use schemars::JsonSchema;
use serde::Deserialize;

use super::Shared;
use super::audit::blocking;
use super::error::Error;
use super::listings::{Asked, query};

/// Acts on one page.
const PAGE: usize = 100;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Wanted {
    /// Only this administrator: a user's name, or a key's id.
    actor: Option<String>,
    before: Option<Position>,
    stale: bool,
}

pub(super) async fn list(
    Extract(control): Shared,
    asked: Asked<Wanted>,
) -> Result<Json<Acts>, Error> {
    let Wanted {
        actor,
        before,
        stale,
    } = query(asked)?;
    let wanted = Query {
        site: Some(
            control
                .parts
                .raft
                .state()
                .read(|state| state.site().to_string()),
        ),
        event: Some("administered".to_owned()),
        actor,
        ..Query::default()
    };
    let (disk, indexes) = (control.trail(stale).await?, control.parts.audit.indexes());
    blocking(move || {
        let start = before.map_or(Start::NEWEST, Start::Before);
        let page = search::page(&disk, &indexes, &wanted, start, PAGE)?;
        let mut acts = Vec::new();
        for entry in &page.records {
            let Record { seq, at, what, .. } = serde_json::from_str(entry.record.get())?;
            if let Event::Administered { act } = what {
                acts.push(Line {
                    seq,
                    at_ms: at.ms(),
                    act,
                });
            }
        }
        let next = page.next();
        Ok(Json(Acts { acts, next }))
    })
    .await
}
