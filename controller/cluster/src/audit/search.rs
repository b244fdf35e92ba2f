//! Finds records of both sites by time, key, administrator, end user, project, route, provider, guard, status,
//! event or request id. Blocks on the disk.

use std::ops::{ControlFlow, Range};
use std::str::FromStr;

use anyhow::Context;
use izar_admin_types::audit::{Entry, Page, differences};
use izar_common::id::TurnId;
use izar_consensus::store::{Reader, Segment};
use izar_state::audit::{self, Event, Frame, Position, Record};
use izar_state::erasures::{ErasureTarget, Extent};
use izar_state::filter::Hit;
use izar_state::turns::Outcome;
use izar_state::turns::facts::RequestFacts;
use serde_json::Value;

use super::brief::Brief;
use super::index::Indexes;
use super::users::Sought;

/// A page ends after this many bytes of records, however few they are.
const PAGE_BYTES: usize = 8 << 20;

/// What a record must match. Fields that are not set match everything.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// In Unix milliseconds; `until_ms` is excluded.
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub site: Option<String>,
    pub event: Option<String>,
    pub project: Option<String>,
    pub key: Option<String>,
    /// Only the acts of this administrator: `unix:alice (1000)`, `unix:alice` or `alice`.
    pub actor: Option<String>,
    pub status: Option<Status>,
    pub request: Option<TurnId>,
    /// Only the records of requests that arrived in this time.
    pub arrived_ms: Option<Range<u64>>,
    /// These four match `turn_opened` and `called` records. With `event`, the first also finds a user's erasures.
    pub user: Option<Sought>,
    pub route: Option<String>,
    pub provider: Option<String>,
    pub guard: Option<String>,
}

/// An HTTP status such as `429`, or a class such as `4xx`.
#[derive(Debug, Clone, Copy)]
pub struct Status(u16, u16);

/// Where a search begins, and its direction.
#[derive(Debug, Clone, Copy)]
pub enum Start {
    /// Newest first, among the records that end before this position.
    Before(Position),
    /// Oldest first, among those that end after it.
    After(Position),
}

/// Returns up to `limit` matches.
pub fn page(
    disk: &Reader,
    indexes: &Indexes,
    query: &Query,
    start: Start,
    limit: usize,
) -> anyhow::Result<Page> {
    let (mut page, mut bytes) = (Page::default(), 0);
    page.end = scan(disk, indexes, query, start, |position, frame| {
        page.records.push(entry(position, frame)?);
        bytes += frame.bytes.len();
        page.is_full = page.records.len() >= limit || bytes >= PAGE_BYTES;
        Ok(match page.is_full {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        })
    })?;
    Ok(page)
}

/// Shows matches to `visit` until it has enough. Returns the end of the trail.
pub(super) fn scan(
    disk: &Reader,
    indexes: &Indexes,
    query: &Query,
    start: Start,
    mut visit: impl FnMut(Position, &Frame<'_>) -> anyhow::Result<ControlFlow<()>>,
) -> anyhow::Result<Position> {
    candidates(disk, indexes, query, start, |position, frame| {
        let damaged = || {
            format!(
                "read audit segment {} before byte {}",
                position.segment, position.offset
            )
        };
        match query.selects(frame).with_context(damaged)? {
            true => visit(position, frame),
            false => Ok(ControlFlow::Continue(())),
        }
    })
}

/// Like [`scan`], but shows every record that the indexes cannot rule out.
pub(super) fn candidates(
    disk: &Reader,
    indexes: &Indexes,
    query: &Query,
    start: Start,
    mut visit: impl FnMut(Position, &Frame<'_>) -> anyhow::Result<ControlFlow<()>>,
) -> anyhow::Result<Position> {
    let trail = disk.trail()?;
    for segment in start.order(trail.segments.iter().collect()) {
        let number = segment.number();
        let at = |offset: usize| Position::new(number, offset);
        if !start.reaches(at(0), at(usize::MAX)) {
            continue;
        }
        if let (Segment::Sealed { sealed, .. }, Some(arrived)) = (segment, &query.arrived_ms)
            && sealed.last_ms < arrived.start
        {
            continue;
        }
        for mut range in start.order(indexes.ranges(segment, query)?) {
            if !start.reaches(at(range.start), at(range.end)) {
                continue;
            }
            if let Start::After(after) = start
                && after > at(range.start)
            {
                range.start = after.offset as usize;
            }
            let bytes = segment.read_range(range.clone())?;
            let damaged = || format!("read audit segment {number} from byte {}", range.start);
            let frames: Result<_, _> = audit::records(&bytes).collect();
            for frame in start.order(frames.with_context(damaged)?) {
                let position = at(range.start + frame.end());
                if start.reaches(position, position) && visit(position, &frame)?.is_break() {
                    return Ok(trail.end());
                }
            }
        }
    }
    Ok(trail.end())
}

impl Start {
    pub const NEWEST: Self = Self::Before(Position::END);

    fn reaches(self, first: Position, last: Position) -> bool {
        match self {
            Self::Before(before) => first < before,
            Self::After(after) => last > after,
        }
    }

    fn order<T>(self, mut items: Vec<T>) -> Vec<T> {
        if let Self::Before(_) = self {
            items.reverse();
        }
        items
    }
}

impl Query {
    fn selects(&self, frame: &Frame<'_>) -> Result<bool, audit::Error> {
        let brief = Brief::of(frame)?;
        if !self.matches(&brief) {
            return Ok(false);
        }
        let names = [&self.route, &self.provider, &self.guard];
        if self.user.is_none() && names.iter().all(|name| name.is_none()) {
            return Ok(true);
        }
        let is_candidate = self.event.is_some() || matches!(brief.event, "turn_opened" | "called");
        Ok(is_candidate
            && self.has_facts(
                &frame.record()?.what,
                brief.project.as_deref().unwrap_or_default(),
            ))
    }

    fn matches(&self, brief: &Brief<'_>) -> bool {
        let is = |wanted: &Option<String>, name| wanted.is_none() || wanted.as_deref() == name;
        is(&self.site, Some(brief.site))
            && is(&self.event, Some(brief.event))
            && is(&self.project, brief.project.as_deref())
            && is(&self.key, brief.key)
            && self.has_actor(brief.actor.as_deref())
            && self.has_status(brief.status)
            && self.overlaps(brief.ms, brief.ms)
            && (self.request.is_none() || self.request == brief.request)
            && brief
                .request
                .map_or(self.arrived_ms.is_none(), |id| self.has_arrivals(id, id))
    }

    fn has_facts(&self, event: &Event, project: &str) -> bool {
        let facts = facts(event);
        let is =
            |wanted: &Option<String>, name: &Option<String>| wanted.is_none() || wanted == name;
        let is_user = |sought: &Sought| {
            let tenant = match event {
                Event::TurnOpened { opening } => Some(&opening.tenant),
                _ => sought.tenant_of(project),
            };
            let named = tenant.zip(facts.user);
            named.is_some_and(|(tenant, user)| sought.digests(tenant, project).contains(&user))
        };
        is(&self.route, &facts.route)
            && is(&self.provider, &facts.provider)
            && is(&self.guard, &facts.guard)
            && self.user.as_ref().is_none_or(is_user)
    }

    fn has_actor(&self, actor: Option<&str>) -> bool {
        let (Some(wanted), Some(actor)) = (&self.actor, actor) else {
            return self.actor.is_none();
        };
        let short = actor.rsplit_once(" (").map_or(actor, |(name, _)| name);
        let bare = short.split_once(':').map_or(short, |(_, name)| name);
        [actor, short, bare].contains(&wanted.as_str())
    }

    pub(super) fn has_status(&self, status: Option<u16>) -> bool {
        self.status
            .is_none_or(|Status(low, high)| (Some(low)..=Some(high)).contains(&status))
    }

    pub(super) fn has_arrivals(&self, first: TurnId, last: TurnId) -> bool {
        let arrived = self.arrived_ms.as_ref();
        arrived.is_none_or(|wanted| last.ms() >= wanted.start && first.ms() < wanted.end)
    }

    pub(super) fn overlaps(&self, first_ms: u64, last_ms: u64) -> bool {
        self.since_ms.is_none_or(|since| last_ms >= since)
            && self.until_ms.is_none_or(|until| first_ms < until)
    }
}

impl FromStr for Status {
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
pub(super) fn entry(position: Position, frame: &Frame<'_>) -> anyhow::Result<Entry> {
    let (brief, Record { seq, what, .. }) = (Brief::of(frame)?, frame.record()?);
    let address = match &what {
        Event::TurnOpened { opening } => opening.details.address,
        Event::Called { call, .. } => Some(call.address),
        Event::Administered { act } => act.address,
        _ => None,
    };
    let RequestFacts {
        user,
        route,
        provider,
        sent_to,
        guard,
    } = facts(&what);
    let named = brief.project.map(String::from);
    let (project, changed_project) = match what {
        Event::Administered { .. } | Event::FilterSet { .. } => (None, named),
        _ => (named, None),
    };
    Ok(Entry {
        position,
        at_ms: brief.ms,
        site: brief.site.to_owned(),
        seq,
        event: brief.event.to_owned(),
        request: brief.request,
        project,
        changed_project,
        key: brief.key.map(str::to_owned),
        address,
        status: brief.status,
        user: user.map(|digest| digest.to_string()),
        route,
        provider,
        sent_to,
        guard,
        summary: format!("{:.200}", summary(&what)).replace(char::is_control, " "),
        is_reservation: matches!(&what, Event::TurnOpened { opening } if opening.provider().is_some()),
        differences: match &what {
            Event::Administered { act } => differences::of(act),
            _ => Vec::new(),
        },
        record: serde_json::from_slice(frame.payload())?,
    })
}

fn facts(event: &Event) -> RequestFacts {
    if let Event::Erased { turn, .. } = event
        && let ErasureTarget::User(user) = ErasureTarget::of(*turn)
    {
        return RequestFacts {
            user: Some(user),
            ..RequestFacts::default()
        };
    }
    match event {
        Event::TurnOpened { opening } => opening.facts(),
        Event::Called { facts, .. } => RequestFacts::clone(facts),
        _ => RequestFacts::default(),
    }
}

fn summary(event: &Event) -> String {
    let found = |hits: &[Hit]| -> String {
        let describe = |hit: &Hit| format!("; {} {}", hit.verdict.as_str(), hit.category);
        hits.iter().map(describe).collect()
    };
    match event {
        Event::TurnOpened { opening } => format!(
            "{} for {}, {} prompt tokens{}",
            opening.details.route,
            opening.deployment,
            opening.prompt_tokens,
            found(&opening.details.hits)
        ),
        Event::TurnClosed(end) | Event::TurnCorrected(end) => match &end.outcome {
            Outcome::Finished { usage, course, .. } => format!(
                "finished, {} tokens in {} ms{}",
                usage.completion_tokens,
                course.total_ms,
                found(&course.hits)
            ),
            Outcome::Cancelled { .. } => "cancelled by the client".to_owned(),
            Outcome::Failed { reason, .. } => format!("failed: {reason}"),
            Outcome::Abandoned => "abandoned: its controller failed".to_owned(),
        },
        Event::Called { call, .. } => match &call.code {
            Some(code) => format!("{}: {code}", call.request),
            None => call.request.clone(),
        },
        Event::Administered { act } => {
            let refused = act.refused.as_ref().map_or("", |_| " (refused)");
            format!("{}: {}{refused}", act.call.actor, act.call.request)
        }
        Event::Erased {
            project,
            turn,
            count,
        } => {
            let target = match ErasureTarget::of(*turn) {
                ErasureTarget::One(id) => format!("turn {id}"),
                ErasureTarget::User(user) => format!("end user {user}"),
                ErasureTarget::EarlierConversations
                | ErasureTarget::Wipe(Extent::Conversations) => "all conversations".to_owned(),
                ErasureTarget::EarlierItems => "all items".to_owned(),
                ErasureTarget::Wipe(Extent::Project | Extent::Tenant) => "all data".to_owned(),
            };
            format!("project {project}, {target}, count {count}")
        }
        Event::RefusalsCounted(refusals) => {
            let count: u64 = refusals.counts.iter().map(|one| one.count).sum();
            format!("count {count}")
        }
        Event::Checkpoint(signed) => {
            format!(
                "signs records {} to {}",
                signed.before.size + 1,
                signed.last
            )
        }
        Event::Text(text) if text.is_answer => "the answer, encrypted".to_owned(),
        Event::Text(_) => "the request, encrypted".to_owned(),
        other => {
            let json = serde_json::json!(other);
            let fields = json.as_object().into_iter().flatten().skip(1);
            in_words(fields)
        }
    }
}

/// Lists the fields that are set, also those within others.
fn in_words<'a>(fields: impl Iterator<Item = (&'a String, &'a Value)>) -> String {
    fn words(value: &Value) -> String {
        let within = match value {
            Value::Null => return String::new(),
            Value::String(text) => return text.clone(),
            Value::Bool(_) | Value::Number(_) => return value.to_string(),
            Value::Object(fields) => in_words(fields.iter()),
            Value::Array(items) => items.iter().map(words).collect::<Vec<_>>().join(", "),
        };
        match within.is_empty() {
            true => within,
            false => format!("({within})"),
        }
    }
    let set = fields
        .map(|(name, value)| (name, words(value)))
        .filter(|(_, words)| !words.is_empty());
    let set: Vec<_> = set.map(|(name, words)| format!("{name} {words}")).collect();
    set.join(", ")
}
