//! Finds records of both sites. The `matcher` module decides which match. Blocks on the disk.

use std::collections::BTreeSet;
use std::io::Read;
use std::ops::{ControlFlow, Range, RangeInclusive};
use std::str::FromStr;
use std::sync::Arc;

use anyhow::Context;
use izar_admin_types::audit::rows::{AuditRowKind, RequestTokenCounts};
use izar_admin_types::audit::{AuditSearchEntry, AuditSearchPage, differences};
use izar_common::id::TurnId;
use izar_consensus::store::{AuditSegment, StoreReader};
use izar_state::ReplicatedConfig;
use izar_state::audit::{self, AuditEvent, AuditRecord, AuditRecordFrame, AuditTrailPosition};
use izar_state::erasures::{ErasureTarget, WipeScope};
use izar_state::filter::CategoryHitCount;
use izar_state::turns::TurnOutcome;
use izar_state::turns::facts::RequestRoutingFacts;
use serde_json::Value;

use super::index::AuditIndexStore;
use super::matcher::AuditRecordMatcher;
use super::search_fields::{AuditSearchFields, KEY_CHANGE_EVENTS};
use super::users::EndUserAuditRecordMatcher;

/// A page ends after this many bytes of records, however few they are.
pub(super) const MAX_AUDIT_SEARCH_PAGE_BYTES: usize = 8 << 20;

/// What a record must match. Fields that are not set match everything.
#[derive(Debug, Clone, Default)]
pub struct AuditSearchQuery {
    /// In Unix milliseconds; `until_ms` is excluded.
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub site: Option<String>,
    pub event: Option<String>,
    pub kind: Option<AuditRowKind>,
    pub tenant: Option<String>,
    pub project: Option<String>,
    /// The calls with this key, and the changes to it.
    pub key: Option<String>,
    /// The turns that were opened for this deployment or hosted model, and the changes to a deployment, model or route
    /// with this name.
    pub deployment: Option<String>,
    /// Only the acts of this administrator: `unix:alice (1000)`, `unix:alice` or `alice`.
    pub actor: Option<String>,
    pub status: Option<HttpStatusRange>,
    /// Unless it is empty, only the records of these requests.
    pub requests: BTreeSet<TurnId>,
    /// Only the records of requests that arrived in this time.
    pub arrived_ms: Option<Range<u64>>,
    /// Only the segments with these numbers are read.
    pub segments: Option<RangeInclusive<u64>>,
    /// These four match `turn_opened` and `called` records. With `event`, the first also finds a user's erasures.
    pub user: Option<EndUserAuditRecordMatcher>,
    pub route: Option<String>,
    pub provider: Option<String>,
    pub guard: Option<String>,
    /// Says whose a key or project is. Without it, a record has only the project and tenant that it names.
    pub config: Option<Arc<ReplicatedConfig>>,
}

/// An HTTP status such as `429`, or a class such as `4xx`.
#[derive(Debug, Clone, Copy)]
pub struct HttpStatusRange(u16, u16);

/// Where a search begins, and its direction.
#[derive(Debug, Clone, Copy)]
pub enum AuditScanStart {
    /// Newest first, among the records that end before this position.
    Before(AuditTrailPosition),
    /// Oldest first, among those that end after it.
    After(AuditTrailPosition),
}

/// Returns up to `limit` matches.
pub fn find_page(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    query: &AuditSearchQuery,
    start: AuditScanStart,
    limit: usize,
) -> anyhow::Result<AuditSearchPage> {
    let mut page = AuditSearchPage::default();
    let mut bytes = 0;
    page.end = scan_matches(disk, indexes, query, start, |position, frame, fields| {
        page.records.push(describe(position, frame, fields)?);
        bytes += frame.bytes.len();
        page.is_full = page.records.len() >= limit || bytes >= MAX_AUDIT_SEARCH_PAGE_BYTES;
        Ok(if page.is_full {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    })?;
    Ok(page)
}

/// Whether any record shows that a project has existed. An act does not: it may have been refused for a typing error.
pub fn has_records_of_project(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    project: &str,
) -> anyhow::Result<bool> {
    let query = AuditSearchQuery {
        project: Some(project.to_owned()),
        ..AuditSearchQuery::default()
    };
    let mut is_found = false;
    let start = AuditScanStart::FROM_NEWEST;
    scan_matches(disk, indexes, &query, start, |_, _, fields| {
        is_found = fields.actor.is_none();
        Ok(if is_found {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    })?;
    Ok(is_found)
}

/// Returns up to `limit` records of the site's own trail, oldest first. `after` must not lie within an envelope.
///
/// A search by site would also find the copies of the site's ended lives.
pub(crate) fn own_page(
    disk: &StoreReader,
    after: AuditTrailPosition,
    limit: usize,
) -> anyhow::Result<AuditSearchPage> {
    let trail = disk.audit_trail()?;
    let mut page = AuditSearchPage {
        end: trail.end(),
        ..AuditSearchPage::default()
    };
    let mut page_bytes = 0;
    for segment in trail
        .segments
        .iter()
        .filter(|segment| segment.number() >= after.segment)
    {
        let number = segment.number();
        let start = if number == after.segment {
            after.offset
        } else {
            0
        };
        let mut bytes = Vec::new();
        let read = segment
            .reader(start)
            .and_then(|mut reader| reader.read_to_end(&mut bytes));
        read.with_context(|| format!("read audit segment {number}"))?;
        for frame in audit::frames(&bytes) {
            let frame =
                frame.with_context(|| format!("read audit segment {number} from byte {start}"))?;
            if frame.is_envelope() {
                continue;
            }
            let position = AuditTrailPosition::new(number, start as usize + frame.end());
            page.records.push(to_search_entry(position, &frame)?);
            page_bytes += frame.bytes.len();
            page.is_full = page.records.len() >= limit || page_bytes >= MAX_AUDIT_SEARCH_PAGE_BYTES;
            if page.is_full {
                return Ok(page);
            }
        }
    }
    Ok(page)
}

/// Passes matching records to `visit` until it breaks. Returns the end of the trail.
pub(super) fn scan(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    query: &AuditSearchQuery,
    start: AuditScanStart,
    mut visit: impl FnMut(AuditTrailPosition, &AuditRecordFrame<'_>) -> anyhow::Result<ControlFlow<()>>,
) -> anyhow::Result<AuditTrailPosition> {
    scan_matches(disk, indexes, query, start, |position, frame, _| {
        visit(position, frame)
    })
}

/// Like [`scan`], with the fields of each record.
fn scan_matches(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    query: &AuditSearchQuery,
    start: AuditScanStart,
    mut visit: impl FnMut(
        AuditTrailPosition,
        &AuditRecordFrame<'_>,
        AuditSearchFields<'_>,
    ) -> anyhow::Result<ControlFlow<()>>,
) -> anyhow::Result<AuditTrailPosition> {
    let mut matcher = AuditRecordMatcher::new(disk, indexes, query);
    scan_candidates(disk, indexes, query, start, |position, frame| {
        let damaged = || {
            format!(
                "read audit segment {} before byte {}",
                position.segment, position.offset
            )
        };
        match matcher.select(frame).with_context(damaged)? {
            Some(fields) => visit(position, frame, fields),
            None => Ok(ControlFlow::Continue(())),
        }
    })
}

/// Like [`scan`], but visits every record that the indexes cannot rule out.
pub(super) fn scan_candidates(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    query: &AuditSearchQuery,
    start: AuditScanStart,
    mut visit: impl FnMut(AuditTrailPosition, &AuditRecordFrame<'_>) -> anyhow::Result<ControlFlow<()>>,
) -> anyhow::Result<AuditTrailPosition> {
    let trail = disk.audit_trail()?;
    for segment in start.in_scan_order(trail.segments.iter().collect()) {
        let number = segment.number();
        let at = |offset: usize| AuditTrailPosition::new(number, offset);
        let is_excluded = (query.segments.as_ref()).is_some_and(|only| !only.contains(&number));
        if is_excluded || !start.covers(at(0), at(usize::MAX)) {
            continue;
        }
        if let (AuditSegment::Sealed { sealed, .. }, Some(arrived)) = (segment, &query.arrived_ms)
            && sealed.last_ms < arrived.start
        {
            continue;
        }
        for mut range in start.in_scan_order(indexes.candidate_ranges(segment, query)?) {
            if !start.covers(at(range.start), at(range.end)) {
                continue;
            }
            if let AuditScanStart::After(after) = start
                && after > at(range.start)
            {
                range.start = after.offset as usize;
            }
            let bytes = segment.read_range(range.clone())?;
            let damaged = || format!("read audit segment {number} from byte {}", range.start);
            let frames: Result<_, _> = audit::flattened_frames(&bytes).collect();
            for frame in start.in_scan_order(frames.with_context(damaged)?) {
                let position = at(range.start + frame.end());
                if start.covers(position, position) && visit(position, &frame)?.is_break() {
                    return Ok(trail.end());
                }
            }
        }
    }
    Ok(trail.end())
}

impl AuditScanStart {
    pub const FROM_NEWEST: Self = Self::Before(AuditTrailPosition::END);

    fn covers(self, first: AuditTrailPosition, last: AuditTrailPosition) -> bool {
        match self {
            Self::Before(before) => first < before,
            Self::After(after) => last > after,
        }
    }

    fn in_scan_order<T>(self, mut items: Vec<T>) -> Vec<T> {
        if let Self::Before(_) = self {
            items.reverse();
        }
        items
    }
}

impl AuditSearchQuery {
    /// Whether it asks for an end user, a route, a provider or a guard.
    pub fn has_routing_filter(&self) -> bool {
        let names = [&self.route, &self.provider, &self.guard];
        self.user.is_some() || names.iter().any(|name| name.is_some())
    }

    pub(super) fn may_want_requests(&self, first: TurnId, last: TurnId) -> bool {
        let next = self.requests.range(first..).next();
        self.requests.is_empty() || next.is_some_and(|id| *id <= last)
    }

    pub(super) fn matches_status(&self, status: Option<u16>) -> bool {
        self.status
            .is_none_or(|HttpStatusRange(low, high)| (Some(low)..=Some(high)).contains(&status))
    }

    pub(super) fn overlaps_arrivals(&self, first: TurnId, last: TurnId) -> bool {
        let arrived = self.arrived_ms.as_ref();
        arrived.is_none_or(|expected| last.ms() >= expected.start && first.ms() < expected.end)
    }

    pub(super) fn overlaps_period(&self, first_ms: u64, last_ms: u64) -> bool {
        self.since_ms.is_none_or(|since| last_ms >= since)
            && self.until_ms.is_none_or(|until| first_ms < until)
    }
}

impl FromStr for HttpStatusRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bound = |digits| text.replace("xx", digits).parse().ok();
        match (bound("00"), bound("99")) {
            (Some(low @ 100..600), Some(high)) => Ok(Self(low, high)),
            _ => Err(format!(
                "`{text}` is not an HTTP status such as 429, or a class such as 4xx"
            )),
        }
    }
}

/// Describes a stored record.
pub(super) fn to_search_entry(
    position: AuditTrailPosition,
    frame: &AuditRecordFrame<'_>,
) -> anyhow::Result<AuditSearchEntry> {
    describe(position, frame, AuditSearchFields::parse(frame)?)
}

/// Like [`to_search_entry`], with the record's fields.
pub(super) fn describe(
    position: AuditTrailPosition,
    frame: &AuditRecordFrame<'_>,
    fields: AuditSearchFields<'_>,
) -> anyhow::Result<AuditSearchEntry> {
    let AuditRecord {
        seq, what: event, ..
    } = frame.record()?;
    let address = match &event {
        AuditEvent::TurnOpened { opening } => opening.details.address,
        AuditEvent::Called { call, .. } => Some(call.address),
        AuditEvent::Administered { act } => act.address,
        _ => None,
    };
    let RequestRoutingFacts {
        user,
        route,
        provider,
        sent_to,
        guard,
    } = routing_facts(&event);
    let named_project = fields.project.map(String::from);
    let (project, changed_project) = match event {
        AuditEvent::Administered { .. } | AuditEvent::FilterSet { .. } => (None, named_project),
        _ if KEY_CHANGE_EVENTS.contains(&fields.event) => (None, named_project),
        _ => (named_project, None),
    };
    Ok(AuditSearchEntry {
        position,
        at_ms: fields.ms,
        site: fields.site.to_owned(),
        seq,
        event: fields.event.to_owned(),
        request: fields.request,
        project,
        changed_project,
        target: fields.target,
        actor: fields.actor.map(String::from),
        model: fields.model.map(str::to_owned),
        tokens: used_tokens(&event),
        key: fields.key.map(str::to_owned),
        address,
        status: fields.status,
        user: user.map(|digest| digest.to_string()),
        route,
        provider,
        sent_to,
        guard,
        summary: format!("{:.200}", summarize_event(&event)).replace(char::is_control, " "),
        is_reservation: matches!(&event, AuditEvent::TurnOpened { opening } if opening.provider().is_some()),
        differences: match &event {
            AuditEvent::Administered { act } => differences::of_act(act),
            _ => Vec::new(),
        },
        record: serde_json::from_slice(frame.payload())?,
    })
}

fn used_tokens(event: &AuditEvent) -> Option<RequestTokenCounts> {
    let (AuditEvent::TurnClosed(end) | AuditEvent::TurnCorrected(end)) = event else {
        return None;
    };
    match &end.outcome {
        TurnOutcome::Finished { usage, .. }
        | TurnOutcome::Cancelled { usage, .. }
        | TurnOutcome::Failed { usage, .. } => Some(RequestTokenCounts {
            prompt_tokens: usage.prompt_tokens.into(),
            cached_tokens: usage.cached_tokens.into(),
            completion_tokens: usage.completion_tokens.into(),
        }),
        TurnOutcome::Abandoned => None,
    }
}

pub(super) fn routing_facts(event: &AuditEvent) -> RequestRoutingFacts {
    if let AuditEvent::Erased { turn, .. } = event
        && let ErasureTarget::User(user) = ErasureTarget::decode(*turn)
    {
        return RequestRoutingFacts {
            user: Some(user),
            ..RequestRoutingFacts::default()
        };
    }
    match event {
        AuditEvent::TurnOpened { opening } => opening.facts(),
        AuditEvent::Called { facts, .. } => RequestRoutingFacts::clone(facts),
        _ => RequestRoutingFacts::default(),
    }
}

fn summarize_event(event: &AuditEvent) -> String {
    let describe_hits = |hits: &[CategoryHitCount]| -> String {
        let describe =
            |hit: &CategoryHitCount| format!("; {} {}", hit.verdict.as_str(), hit.category);
        hits.iter().map(describe).collect()
    };
    match event {
        AuditEvent::TurnOpened { opening } => format!(
            "{} for {}, {} {}{}",
            opening.details.route,
            opening.deployment,
            opening.prompt_tokens,
            match opening.provider() {
                Some(_) => "tokens reserved for the prompt",
                None => "prompt tokens",
            },
            describe_hits(&opening.details.hits)
        ),
        AuditEvent::TurnClosed(end) | AuditEvent::TurnCorrected(end) => match &end.outcome {
            TurnOutcome::Finished {
                usage,
                details: answer_details,
                ..
            } => format!(
                "finished, {} tokens in {} ms{}",
                usage.completion_tokens,
                answer_details.total_ms,
                describe_hits(&answer_details.hits)
            ),
            TurnOutcome::Cancelled { .. } => "cancelled by the client".to_owned(),
            TurnOutcome::Failed { reason, .. } => format!("failed: {reason}"),
            TurnOutcome::Abandoned => "abandoned: its controller failed".to_owned(),
        },
        AuditEvent::Called { call, .. } => match &call.code {
            Some(code) => format!("{}: {code}", call.request),
            None => call.request.clone(),
        },
        AuditEvent::Administered { act } => {
            let refused = act.refused.as_ref().map_or("", |_| " (refused)");
            format!("{}: {}{refused}", act.call.actor, act.call.request)
        }
        AuditEvent::Erased {
            project,
            turn,
            count,
        } => {
            let target = match ErasureTarget::decode(*turn) {
                ErasureTarget::TurnOrItem(id) => format!("turn {id}"),
                ErasureTarget::User(user) => format!("end user {user}"),
                ErasureTarget::EarlierConversations
                | ErasureTarget::Wipe(WipeScope::Conversations) => "all conversations".to_owned(),
                ErasureTarget::EarlierItems => "all items".to_owned(),
                ErasureTarget::Wipe(WipeScope::Project | WipeScope::Tenant) => {
                    "all data".to_owned()
                }
            };
            format!("project {project}, {target}, count {count}")
        }
        AuditEvent::RefusalsCounted(refusals) => {
            let count: u64 = refusals.counts.iter().map(|group| group.count).sum();
            format!("count {count}")
        }
        AuditEvent::Checkpoint(signed) => {
            format!(
                "signs records {} to {}",
                signed.before.size + 1,
                signed.last
            )
        }
        AuditEvent::Text(text) if text.is_answer => "the answer, encrypted".to_owned(),
        AuditEvent::Text(_) => "the request, encrypted".to_owned(),
        other => {
            let json = serde_json::json!(other);
            let fields = json.as_object().into_iter().flatten().skip(1);
            format_fields(fields)
        }
    }
}

/// Lists the fields that are set, including nested ones.
fn format_fields<'a>(fields: impl Iterator<Item = (&'a String, &'a Value)>) -> String {
    fn format_value(value: &Value) -> String {
        let nested = match value {
            Value::Null => return String::new(),
            Value::String(text) => return text.clone(),
            Value::Bool(_) | Value::Number(_) => return value.to_string(),
            Value::Object(fields) => format_fields(fields.iter()),
            Value::Array(items) => items
                .iter()
                .map(format_value)
                .collect::<Vec<_>>()
                .join(", "),
        };
        if nested.is_empty() {
            nested
        } else {
            format!("({nested})")
        }
    }
    let present = fields
        .map(|(name, value)| (name, format_value(value)))
        .filter(|(_, words)| !words.is_empty());
    let present: Vec<_> = present
        .map(|(name, words)| format!("{name} {words}"))
        .collect();
    present.join(", ")
}
