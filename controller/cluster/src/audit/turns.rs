//! Finds turns in the trail, which has them for much longer than the state. Blocks on the disk.

use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use izar_admin_types::{TurnList, TurnView};
use izar_common::id::TurnId;
use izar_consensus::store::StoreReader;
use izar_history::fields::{TurnClosedFields, TurnOpenedFields};
use izar_state::audit::{AuditEvent, AuditRecord, AuditRecordLeadingFields};
use izar_state::turns::{MAX_OPEN_TURNS, TurnRecord};

use super::index::AuditIndexStore;
use super::search::{self, AuditScanStart, AuditSearchQuery};

/// A search ends after this time, before clients give up, and says how far back it got.
const AUDIT_TURN_SEARCH_TIMEOUT: Duration = Duration::from_secs(4);

/// What a turn must match.
#[derive(Debug, Clone)]
pub struct AuditTurnSearchFilter {
    pub arrived_ms: Range<u64>,
    pub model: Option<String>,
    pub project: Option<String>,
    pub min_duration_ms: u64,
    /// Running turns have lasted until then.
    pub now_ms: u64,
}

impl AuditTurnSearchFilter {
    pub fn matches(&self, turn: &TurnRecord) -> bool {
        let opened = TurnOpenedFields {
            turn: turn.opening.turn,
            project: turn.opening.project.as_str(),
            model: turn.opening.deployment.as_str(),
            is_provisional: turn.opening.provisional,
        };
        self.matches_opening(&opened, turn.closed.as_ref().map(|(at, _)| at.ms()))
    }

    fn matches_opening(&self, opened: &TurnOpenedFields<'_>, closed_ms: Option<u64>) -> bool {
        let is = |expected: &Option<String>, name: &str| {
            expected.as_ref().is_none_or(|value| value == name)
        };
        let arrived_ms = opened.turn.ms();
        let duration_ms = if opened.is_provisional {
            0
        } else {
            closed_ms.unwrap_or(self.now_ms).saturating_sub(arrived_ms)
        };
        self.arrived_ms.contains(&arrived_ms)
            && is(&self.model, opened.model)
            && is(&self.project, opened.project)
            && duration_ms >= self.min_duration_ms
    }
}

/// Returns the last `limit` closed turns of both sites that match.
pub fn find(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    filter: &AuditTurnSearchFilter,
    limit: usize,
) -> anyhow::Result<TurnList> {
    let query = AuditSearchQuery {
        project: filter.project.clone(),
        arrived_ms: Some(filter.arrived_ms.clone()),
        ..AuditSearchQuery::default()
    };
    let started = Instant::now();
    let mut found = TurnList::default();
    // The search runs backwards, so it meets a turn's last end first, and keeps its time and JSON.
    let mut ends = HashMap::<(String, TurnId), (u64, Vec<u8>)>::new();
    search::scan_candidates(
        disk,
        indexes,
        &query,
        AuditScanStart::FROM_NEWEST,
        |_, frame| {
            let json = frame.payload();
            let Some(prefix) = AuditRecordLeadingFields::parse(json) else {
                return Ok(ControlFlow::Continue(()));
            };
            if matches!(prefix.event, "turn_closed" | "turn_corrected")
                && let Some(closed) = TurnClosedFields::parse(json)
                && filter.arrived_ms.contains(&closed.turn.ms())
                && filter
                    .project
                    .as_ref()
                    .is_none_or(|project| project == closed.project)
            {
                let end = ends.entry((prefix.site.to_owned(), closed.turn));
                end.or_insert_with(|| (prefix.ms, json.to_vec()));
            }
            if prefix.event == "turn_opened"
                && let Some(opened) = TurnOpenedFields::parse(json)
                && let Some((closed_ms, end)) = ends.remove(&(prefix.site.to_owned(), opened.turn))
                && filter.matches_opening(&opened, Some(closed_ms))
            {
                let end = serde_json::from_slice(&end)?;
                found.turns.extend(to_turn_view(frame.record()?, end));
            }

            if started.elapsed() > AUDIT_TURN_SEARCH_TIMEOUT || ends.len() > 2 * MAX_OPEN_TURNS {
                found.searched_since_ms = Some(prefix.ms);
            }
            Ok(
                if found.turns.len() >= limit || found.searched_since_ms.is_some() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                },
            )
        },
    )?;
    Ok(found)
}

fn to_turn_view(opening_record: AuditRecord, closing_record: AuditRecord) -> Option<TurnView> {
    let (
        AuditEvent::TurnOpened { opening },
        AuditEvent::TurnClosed(end) | AuditEvent::TurnCorrected(end),
    ) = (opening_record.what, closing_record.what)
    else {
        return None;
    };
    let turn = TurnRecord {
        opening,
        opened: opening_record.at,
        closed: Some((closing_record.at, end.outcome)),
    };
    Some(TurnView::new(&opening_record.site, &turn))
}
