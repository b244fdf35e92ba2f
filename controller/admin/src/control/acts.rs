//! `GET /v1/acts`: what this site's administrators did, from the audit trail, newest first.

use axum::Json;
use axum::extract::State;
use izar_admin_types::audit::{AdminActPage, AdminActRecord};
use izar_cluster::audit::search::{self, AuditScanStart, AuditSearchQuery};
use izar_state::audit::{AuditEvent, AuditRecord, AuditTrailPosition};
use schemars::JsonSchema;
use serde::Deserialize;

use super::ControlApiState;
use super::audit::read_blocking;
use super::error::Error;
use super::listings::{QueryParams, parse_query};

/// Acts on one page.
const ADMIN_ACTS_PER_PAGE: usize = 100;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AdminActQuery {
    /// Only this administrator: a user's name, or a key's id.
    actor: Option<String>,
    before: Option<AuditTrailPosition>,
    stale: bool,
}

pub(super) async fn list(
    State(control): ControlApiState,
    query: QueryParams<AdminActQuery>,
) -> Result<Json<AdminActPage>, Error> {
    let AdminActQuery {
        actor,
        before,
        stale,
    } = parse_query(query)?;
    let search_query = AuditSearchQuery {
        site: Some(
            control
                .deps
                .raft
                .state()
                .read(|state| state.site().to_string()),
        ),
        event: Some("administered".to_owned()),
        actor,
        ..AuditSearchQuery::default()
    };
    let store_reader = control.audit_reader(stale).await?;
    let indexes = control.deps.audit.indexes();
    read_blocking(move || {
        let start = before.map_or(AuditScanStart::FROM_NEWEST, AuditScanStart::Before);
        let page = search::find_page(
            &store_reader,
            &indexes,
            &search_query,
            start,
            ADMIN_ACTS_PER_PAGE,
        )?;
        let mut acts = Vec::new();
        for entry in &page.records {
            let AuditRecord { seq, at, what, .. } = serde_json::from_str(entry.record.get())?;
            if let AuditEvent::Administered { act } = what {
                acts.push(AdminActRecord {
                    seq,
                    at_ms: at.ms(),
                    act,
                });
            }
        }
        let next = page.next_position();
        Ok(Json(AdminActPage { acts, next }))
    })
    .await
}
