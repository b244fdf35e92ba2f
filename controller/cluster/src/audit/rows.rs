//! Lists the trail as rows: a request with its end, an act with its effects, or any other record. Blocks on the disk.
//!
//! A page takes two passes. The first goes backwards, and finds one record of each request, its *anchor*: the opening,
//! or the end if the search is for a status. The second reads all records of those requests. A turn that was resumed
//! has several ends, and one that moved to the other site has two openings. Only the first opening and the last end
//! count as anchors, so a request has one row however the pages are cut.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};

use izar_admin_types::audit::rows::{AuditRow, AuditRowKind, AuditRowPage};
use izar_admin_types::audit::{AuditSearchEntry, ChangeTargetKind};
use izar_common::id::TurnId;
use izar_consensus::store::{AuditSegment, StoreReader};
use izar_history::fields::{TurnClosedFields, TurnOpenedFields};
use izar_state::audit::{self, AuditRecordFrame, AuditRecordLeadingFields, AuditTrailPosition};

use super::index::AuditIndexStore;
use super::matcher::AuditRecordMatcher;
use super::search::{self, AuditScanStart, AuditSearchQuery, MAX_AUDIT_SEARCH_PAGE_BYTES};
use super::search_fields::is_change_event;

/// How far apart the records of one request can be. The state remembers a closed turn for at most a day.
const MAX_REQUEST_SPAN_MS: u64 = 2 * 86_400_000;

/// The records of a request besides its opening. They get rows of their own only if a search names their event.
const REQUEST_DETAIL_EVENTS: [&str; 7] = [
    "turn_closed",
    "turn_corrected",
    "turn_resumed",
    "turn_unacknowledged",
    "text",
    "usage_estimated",
    "prompt_truncated",
];

/// What the first pass finds for a row.
enum PendingRow {
    Complete(Box<AuditRow>),
    Request(RequestAnchor),
}

struct RequestAnchor {
    turn: TurnId,
    position: AuditTrailPosition,
    ms: u64,
}

/// The first pass.
struct RowScanner<'a> {
    query: &'a AuditSearchQuery,
    records: AuditRecordMatcher<'a>,
    anchors: AuditRecordMatcher<'a>,
    anchor_events: &'static [&'static str],
    /// The act that was read last, while its effects may follow.
    act: Option<ActWithEffects>,
    rows: Vec<PendingRow>,
    /// The oldest record of the rows so far, and the size of those that they hold.
    oldest: AuditTrailPosition,
    bytes: usize,
}

struct ActWithEffects {
    kind: AuditRowKind,
    /// The act, and then its effects, newest first.
    records: Vec<AuditSearchEntry>,
    /// Whether any of them matches.
    is_match: bool,
}

/// What the second pass finds for a request.
#[derive(Default)]
struct RequestRecords {
    /// With whether each matches.
    openings: Vec<(AuditSearchEntry, bool)>,
    ends: Vec<AuditSearchEntry>,
}

/// Returns up to `limit` rows, newest first. The period applies to the opening of a request, and the status to its end.
pub fn find_page(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    query: &AuditSearchQuery,
    before: AuditTrailPosition,
    limit: usize,
) -> anyhow::Result<AuditRowPage> {
    let of_opening = AuditSearchQuery {
        status: None,
        kind: None,
        ..query.clone()
    };
    // An end has none of the fields that this leaves out.
    let of_end = AuditSearchQuery {
        until_ms: query
            .until_ms
            .map(|ms| ms.saturating_add(MAX_REQUEST_SPAN_MS)),
        deployment: None,
        user: None,
        route: None,
        provider: None,
        guard: None,
        ..query.clone()
    };
    let is_by_end = query.event.is_none()
        && (query.status.is_some()
            || matches!(
                query.kind,
                Some(AuditRowKind::Refused | AuditRowKind::Failed)
            ));
    let (anchor_events, of_anchor) = if is_by_end {
        (&["turn_closed", "turn_corrected"][..], &of_end)
    } else {
        (&["turn_opened"][..], query)
    };
    let mut scanner = RowScanner {
        query,
        records: AuditRecordMatcher::new(disk, indexes, query),
        anchors: AuditRecordMatcher::new(disk, indexes, of_anchor),
        anchor_events,
        act: None,
        rows: Vec::new(),
        oldest: before,
        bytes: 0,
    };
    // An act can be in the block after its effect, which the index would rule out.
    let is_effect = query.event.as_deref().is_some_and(is_change_event);
    let of_changes = AuditSearchQuery {
        event: None,
        kind: Some(AuditRowKind::Change),
        ..query.clone()
    };
    let candidates = if is_effect { &of_changes } else { of_anchor };
    let start = AuditScanStart::Before(before);
    search::scan_candidates(disk, indexes, candidates, start, |position, frame| {
        scanner.visit(position, frame, limit)
    })?;
    scanner.finish_act();
    let next = scanner.is_full(limit).then_some(scanner.oldest);

    let mut requests = read_requests(disk, indexes, &of_opening, &scanner.rows)?;
    let complete = |row| match row {
        PendingRow::Complete(row) => Some(*row),
        PendingRow::Request(RequestAnchor { turn, position, .. }) => {
            let is_anchor = requests.get(&turn)?.has_anchor(position);
            let row = is_anchor.then(|| requests.remove(&turn))??.into_row()?;
            let is_wanted = query.kind.is_none_or(|kind| kind == row.kind);
            is_wanted.then_some(row)
        }
    };
    let rows = scanner.rows.into_iter().filter_map(complete).collect();
    Ok(AuditRowPage { rows, next })
}

impl RowScanner<'_> {
    fn visit(
        &mut self,
        position: AuditTrailPosition,
        frame: &AuditRecordFrame<'_>,
        limit: usize,
    ) -> anyhow::Result<ControlFlow<()>> {
        let leading = AuditRecordLeadingFields::parse(frame.payload())
            .ok_or(audit::Error::Damaged(frame.offset))?;
        if let Some(act) = &mut self.act
            && act.has_caused(&leading)
        {
            act.add(&mut self.records, position, frame)?;
            return Ok(ControlFlow::Continue(()));
        }
        self.finish_act();
        if !self.is_full(limit) {
            self.begin_row(position, frame, leading.event)?;
        }
        Ok(if self.is_full(limit) {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    }

    fn begin_row(
        &mut self,
        position: AuditTrailPosition,
        frame: &AuditRecordFrame<'_>,
        event: &str,
    ) -> anyhow::Result<()> {
        let is_detail = REQUEST_DETAIL_EVENTS.contains(&event) || event == "turn_opened";
        if event == "administered" {
            let mut act = ActWithEffects {
                kind: self.records.fields(frame)?.kind,
                records: Vec::new(),
                is_match: false,
            };
            act.add(&mut self.records, position, frame)?;
            self.act = Some(act);
        } else if self.anchor_events.contains(&event) {
            if let Some(fields) = self.anchors.select(frame)?
                && let Some(turn) = fields.request
            {
                let ms = fields.ms;
                let anchor = RequestAnchor { turn, position, ms };
                self.rows.push(PendingRow::Request(anchor));
                self.oldest = position;
            }
        } else if (!is_detail || self.query.event.is_some())
            && let Some(fields) = self.records.select(frame)?
        {
            let kind = fields.kind;
            self.push(kind, vec![search::describe(position, frame, fields)?]);
        }
        Ok(())
    }

    fn finish_act(&mut self) {
        if let Some(act) = self.act.take().filter(|act| act.is_match) {
            self.push(act.kind, act.records);
        }
    }

    /// `records` are newest first.
    fn push(&mut self, kind: AuditRowKind, records: Vec<AuditSearchEntry>) {
        for record in &records {
            self.oldest = record.position;
            self.bytes += record.record.get().len();
        }
        let row = AuditRow::new(kind, records);
        self.rows.push(PendingRow::Complete(row.into()));
    }

    fn is_full(&self, limit: usize) -> bool {
        self.rows.len() >= limit || self.bytes >= MAX_AUDIT_SEARCH_PAGE_BYTES
    }
}

impl ActWithEffects {
    /// One log entry writes an act directly after its effects, and with the same time.
    fn has_caused(&self, record: &AuditRecordLeadingFields<'_>) -> bool {
        let act = &self.records[0];
        let is_adjacent = act.site == record.site
            && act.at_ms == record.ms
            && record.seq + self.records.len() as u64 == act.seq;
        // That entry may also have an application's erasure, or the autoscaler's decision.
        let is_possible = match record.event {
            "erased" | "text_key_destroyed" => act.target.as_ref().is_some_and(|target| {
                matches!(
                    target.kind,
                    ChangeTargetKind::Project | ChangeTargetKind::Tenant
                )
            }),
            "scaled" => false,
            event => is_change_event(event),
        };
        self.kind == AuditRowKind::Change && is_adjacent && is_possible
    }

    fn add(
        &mut self,
        matcher: &mut AuditRecordMatcher<'_>,
        position: AuditTrailPosition,
        frame: &AuditRecordFrame<'_>,
    ) -> anyhow::Result<()> {
        self.is_match |= matcher.select(frame)?.is_some();
        let fields = matcher.fields(frame)?;
        self.records
            .push(search::describe(position, frame, fields)?);
        Ok(())
    }
}

/// The second pass: reads the openings and ends of the requests among `rows`.
fn read_requests(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    of_opening: &AuditSearchQuery,
    rows: &[PendingRow],
) -> anyhow::Result<BTreeMap<TurnId, RequestRecords>> {
    let anchors: Vec<_> = rows
        .iter()
        .filter_map(|row| match row {
            PendingRow::Request(anchor) => Some(anchor),
            PendingRow::Complete(_) => None,
        })
        .collect();
    let mut requests = BTreeMap::<TurnId, RequestRecords>::new();
    let (Some(newest), Some(oldest)) = (anchors.first(), anchors.last()) else {
        return Ok(requests);
    };
    // Copies arrive at any time, and after a restore two of them can have records of one request.
    let trail = disk.audit_trail()?;
    let is_in_order = trail.audit_progress()?.copies.is_empty();
    let query = AuditSearchQuery {
        requests: anchors.iter().map(|anchor| anchor.turn).collect(),
        segments: is_in_order.then(|| segments_around(&trail.segments, oldest, newest)),
        ..AuditSearchQuery::default()
    };
    let mut matcher = AuditRecordMatcher::new(disk, indexes, of_opening);
    let start = AuditScanStart::FROM_NEWEST;
    search::scan_candidates(disk, indexes, &query, start, |position, frame| {
        let json = frame.payload();
        let event = AuditRecordLeadingFields::parse(json).map(|leading| leading.event);
        let turn = match event {
            Some("turn_opened") => TurnOpenedFields::parse(json).map(|opened| opened.turn),
            Some("turn_closed" | "turn_corrected") => {
                TurnClosedFields::parse(json).map(|closed| closed.turn)
            }
            _ => None,
        };
        if let Some(turn) = turn.filter(|turn| query.requests.contains(turn)) {
            let request = requests.entry(turn).or_default();
            let record = search::to_search_entry(position, frame)?;
            if event == Some("turn_opened") {
                let is_match = matcher.select(frame)?.is_some();
                request.openings.push((record, is_match));
            } else {
                request.ends.push(record);
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;
    requests.values_mut().for_each(RequestRecords::sort);
    Ok(requests)
}

/// The segments that can have other records of the requests from `oldest` to `newest`.
fn segments_around(
    segments: &[AuditSegment],
    oldest: &RequestAnchor,
    newest: &RequestAnchor,
) -> RangeInclusive<u64> {
    let ends = segments.iter().filter_map(|segment| match segment {
        AuditSegment::Sealed { sealed, .. } => Some((sealed.number, sealed.last_ms)),
        AuditSegment::Open { .. } => None,
    });
    let too_early = ends.clone().rfind(|&(number, last_ms)| {
        number < oldest.position.segment && last_ms + MAX_REQUEST_SPAN_MS < oldest.ms
    });
    let mut later = ends.filter(|&(number, _)| number >= newest.position.segment);
    let anchor_end_ms = later.next().map_or(0, |(_, last_ms)| last_ms);
    let late_enough = later.find(|&(_, last_ms)| last_ms > anchor_end_ms + MAX_REQUEST_SPAN_MS);
    too_early.map_or(0, |(number, _)| number + 1)
        ..=late_enough.map_or(u64::MAX, |(number, _)| number)
}

impl RequestRecords {
    /// Puts the opening and the end that count last. A site may close a turn as abandoned after the other has ended it.
    fn sort(&mut self) {
        self.openings
            .sort_by_key(|(opening, _)| std::cmp::Reverse((opening.at_ms, opening.position)));
        self.ends.sort_by_key(|end| {
            let is_finished = end.status == Some(200);
            (is_finished, end.tokens.is_some(), end.at_ms, end.position)
        });
    }

    fn has_anchor(&self, position: AuditTrailPosition) -> bool {
        let opening = self.openings.last().map(|(opening, _)| opening);
        let mut counting = opening.into_iter().chain(self.ends.last());
        counting.any(|record| record.position == position)
    }

    /// `None` if its opening does not match.
    fn into_row(mut self) -> Option<AuditRow> {
        let (opening, _) = self.openings.pop().filter(|(_, is_match)| *is_match)?;
        let end = self.ends.pop();
        let kind = AuditRowKind::of_status(end.as_ref().and_then(|end| end.status));
        let mut row = AuditRow::new(kind, [opening].into_iter().chain(end).collect());
        // As in the bill, the attempt that got furthest decides.
        if let Some(tokens) = &mut row.tokens {
            for earlier in self.ends.iter().filter_map(|end| end.tokens) {
                tokens.prompt_tokens = tokens.prompt_tokens.max(earlier.prompt_tokens);
                tokens.completion_tokens = tokens.completion_tokens.max(earlier.completion_tokens);
            }
        }
        Some(row)
    }
}
