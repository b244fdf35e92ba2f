//! `/v1/audit`: searches, exports and proofs of the audit trail, its full texts, and legal holds.

use std::str::FromStr;

use axum::Json;
use axum::extract::{Path, State as Extract};
use axum::response::Response;
use izar_admin_types::audit::proof::Proofs;
use izar_admin_types::audit::{Entry, Holds, PAGE_LIMIT, Page, Texts};
use izar_cluster::audit::search::{self, Query, Start};
use izar_cluster::audit::users::EndUser;
use izar_cluster::audit::{export, proof};
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, HoldId, TenantId, TurnId};
use izar_common::tasks::spawn_blocking;
use izar_consensus::pieces;
use izar_consensus::store::Reader;
use izar_state::access::keys;
use izar_state::audit::{Event, LegalHold, Order, Position, Record};
use izar_state::calendar;
use izar_state::command::{Command, Effect};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::error::Error;
use super::listings::{Asked, Reading, query};
use super::orders::{JsonBody, in_range, read};
use super::{Control, Shared, backup, explain};

/// The default and the largest number of records on a page.
const PAGE: u32 = 100;
/// The longest reason of a legal hold, in bytes.
const REASON_BYTES: u32 = 500;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Search {
    since: Option<String>,
    until: Option<String>,
    site: Option<String>,
    event: Option<String>,
    project: Option<String>,
    key: Option<String>,
    /// Only the acts of this administrator: a user's name, or a key's id.
    actor: Option<String>,
    status: Option<String>,
    request: Option<String>,
    /// Only requests that named this route as their model.
    route: Option<String>,
    /// Only requests that were meant for this hosted provider.
    provider: Option<String>,
    /// Only requests of projects that had this guard service.
    guard: Option<String>,
    /// The position of the last record of the previous page; with `after`, the oldest come first.
    before: Option<Position>,
    after: Option<Position>,
    limit: Option<u32>,
    stale: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Period {
    since: Option<String>,
    until: Option<String>,
    #[serde(default)]
    stale: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Digest {
    tenant: TenantId,
    sha256: Hash,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.audit.PutHold")]
pub(super) struct PutHold {
    reason: String,
    since: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct SigningKey {
    public_key: Hash,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct Digests {
    digest: Hash,
    other_digests: Vec<Hash>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct Released {
    released: String,
}

pub(super) async fn search(
    Extract(control): Shared,
    asked: Asked<Search>,
) -> Result<Json<Page>, Error> {
    find(&control, query(asked)?, None).await
}

/// Returns a page of records, with `user` only of that end user's turns and refusals.
pub(super) async fn find(
    control: &Control,
    asked: Search,
    user: Option<EndUser>,
) -> Result<Json<Page>, Error> {
    let names = [&asked.route, &asked.provider, &asked.guard];
    if user.is_some() || names.iter().any(|name| name.is_some()) {
        let has_facts = matches!(
            asked.event.as_deref(),
            None | Some("turn_opened" | "called" | "erased")
        );
        // A search by status would miss every turn, because only its end has one.
        if !has_facts || asked.status.is_some() || asked.actor.is_some() {
            return Err(Error::Invalid("only turn_opened, called and erased records name a user, route, provider or guard, so these cannot be combined with status, actor or another event".into()));
        }
    }
    let limit = in_range("limit", asked.limit.unwrap_or(PAGE), 1, PAGE_LIMIT)? as usize;
    let start = match asked.after {
        Some(after) => Start::After(after),
        None => asked.before.map_or(Start::NEWEST, Start::Before),
    };
    let mut wanted = Query {
        since_ms: time("since", asked.since)?,
        until_ms: time("until", asked.until)?,
        site: asked.site,
        event: asked.event,
        project: asked.project,
        actor: asked.actor,
        // Records name a key pair by its id, not by its access key.
        key: asked
            .key
            .map(|key| keys::id_of(&key).map_or(key, |id| id.to_string())),
        status: asked
            .status
            .map(|text| parse("status", &text))
            .transpose()?,
        request: asked.request.as_deref().map(explain::parse).transpose()?,
        arrived_ms: None,
        user: None,
        route: asked.route,
        provider: asked.provider,
        guard: asked.guard,
    };
    let (disk, indexes) = (
        control.trail(asked.stale).await?,
        control.parts.audit.indexes(),
    );
    // Only after catching up are all master keys known.
    wanted.user = user.map(|user| control.parts.audit.seek(user));
    let page = blocking(move || search::page(&disk, &indexes, &wanted, start, limit));
    Ok(Json(page.await?))
}

/// With `stale`, it needs no quorum, and only the manifest signs the newest records.
pub(super) async fn export(
    Extract(control): Shared,
    asked: Asked<Period>,
) -> Result<Response, Error> {
    let Period {
        since,
        until,
        stale,
    } = query(asked)?;
    let since_ms = time("since", since)?.unwrap_or(0);
    let until_ms = time("until", until)?.unwrap_or(u64::MAX);
    let (audit, state) = (control.parts.audit.clone(), control.parts.raft.state());
    control.note_local("", "exported the audit trail").await;
    if !stale {
        audit.record_calls().await;
        audit.sign().await?;
    }
    let (disk, site) = (
        control.trail(stale).await?,
        state.read(|state| state.site().clone()),
    );
    Ok(backup::streamed(pieces::give(move |out| {
        Ok(export::send(
            &disk,
            &site,
            (since_ms, until_ms),
            audit.key(),
            audit.other_signers(),
            out,
        )?)
    })))
}

pub(super) async fn prove(
    Extract(control): Shared,
    Path(id): Path<String>,
) -> Result<Json<Proofs>, Error> {
    let (request, audit) = (explain::parse(&id)?, &control.parts.audit);
    audit.sign().await?;
    let entries = control.records_of(request, None).await?;
    let disk = control.trail(false).await?;
    let audit = audit.clone();
    let proofs = blocking(move || {
        let indexes = audit.indexes();
        let each = entries
            .iter()
            .map(|entry| proof::prove(&disk, &indexes, entry));
        let proofs = Proofs::new(
            each.collect::<Result<_, _>>()?,
            audit.key(),
            audit.other_signers(),
        );
        proofs.verify(proofs.public_key)?;
        Ok(proofs)
    });
    Ok(Json(proofs.await?))
}

/// Nobody reads a text without a record of that.
pub(super) async fn texts(
    Extract(control): Shared,
    Path(id): Path<String>,
) -> Result<Json<Texts>, Error> {
    let request = explain::parse(&id)?;
    let (before, after) = (String::new(), "read the texts of a request".to_owned());
    control.administer(Effect::Local { before, after }).await?;

    let text = |entry: &Entry| match serde_json::from_str(entry.record.get()) {
        Ok(Record {
            what: Event::Text(text),
            ..
        }) => Some(text),
        _ => None,
    };
    let entries = control.records_of(request, Some("text")).await?;
    let parts: Vec<_> = entries.iter().filter_map(text).collect();
    let texts = control
        .parts
        .audit
        .read_texts(&parts)
        .await
        .map_err(internal)?;
    let erased = || Error::NotFound(format!("the texts of {request} have been erased"));
    texts.map(Json).ok_or_else(erased)
}

pub(super) async fn key(Extract(control): Shared) -> Json<SigningKey> {
    Json(SigningKey {
        public_key: control.parts.audit.key().public(),
    })
}

pub(super) async fn digest(
    Extract(control): Shared,
    asked: Asked<Digest>,
) -> Result<Json<Digests>, Error> {
    let Digest { tenant, sha256 } = query(asked)?;
    // It can confirm a guess about a prompt, so it is recorded like reading one.
    let (before, after) = (String::new(), "computed a digest".to_owned());
    control.administer(Effect::Local { before, after }).await?;
    let audit = &control.parts.audit;
    Ok(Json(Digests {
        digest: audit.key().digest(&tenant, sha256),
        other_digests: audit.other_digests(&tenant, sha256),
    }))
}

pub(super) async fn holds(
    Extract(control): Shared,
    asked: Asked<Reading>,
) -> Result<Json<Holds>, Error> {
    let config = control.config(query(asked)?.stale).await?;
    let holds = config.holds.values().cloned().collect();
    Ok(Json(Holds { holds }))
}

pub(super) async fn hold(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<PutHold>,
) -> Result<Json<LegalHold>, Error> {
    let PutHold { reason, since } = read(body).await?;
    in_range("the length of reason", reason.len() as u32, 1, REASON_BYTES)?;
    let hold = LegalHold {
        name: parse("name", &name)?,
        reason,
        since_ms: time("since", since)?.unwrap_or(0),
    };
    control
        .order(Command::Audit(Order::Hold(hold.clone())))
        .await?;
    Ok(Json(hold))
}

pub(super) async fn release(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<Released>, Error> {
    let name: HoldId = parse("name", &name)?;
    control
        .order(Command::Audit(Order::Release(name.clone())))
        .await?;
    Ok(Json(Released {
        released: name.into(),
    }))
}

impl Control {
    /// A reader of the trail. Unless it may be stale, it has every record that was committed before.
    pub(super) async fn trail(&self, stale: bool) -> Result<Reader, Error> {
        let raft = &self.parts.raft;
        Ok(if stale {
            raft.on_disk()
        } else {
            raft.durable().await?
        })
    }

    /// A request's records, oldest first. Fails if there are none.
    async fn records_of(&self, request: TurnId, event: Option<&str>) -> Result<Vec<Entry>, Error> {
        let wanted = Query {
            request: Some(request),
            event: event.map(str::to_owned),
            ..Query::default()
        };
        let (disk, indexes) = (self.trail(false).await?, self.parts.audit.indexes());
        let entries = blocking(move || {
            let mut entries = Vec::<Entry>::new();
            loop {
                let after = entries.last().map(|last| last.position).unwrap_or_default();
                let page =
                    search::page(&disk, &indexes, &wanted, Start::After(after), PAGE as usize)?;
                entries.extend(page.records);
                if !page.is_full || entries.len() >= PAGE_LIMIT as usize {
                    return Ok(entries);
                }
            }
        });
        let what = event.map_or("record", |_| "texts");
        let missing = || Error::NotFound(format!("the audit trail has no {what} of {request}"));
        Some(entries.await?)
            .filter(|all| !all.is_empty())
            .ok_or_else(missing)
    }
}

/// Reads the trail on a thread that may block.
pub(super) async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let read = spawn_blocking(read).await;
    read.map_err(anyhow::Error::from)
        .flatten()
        .map_err(internal)
}

fn internal(error: anyhow::Error) -> Error {
    Error::Internal(format!("{error:#}"))
}

pub(super) fn parse<T: FromStr<Err: std::fmt::Display>>(
    field: &str,
    text: &str,
) -> Result<T, Error> {
    text.parse()
        .map_err(|error| Error::Invalid(format!("{field}: {error}")))
}

/// Reads a time; a duration counts back from now.
pub(super) fn time(field: &str, text: Option<String>) -> Result<Option<u64>, Error> {
    let read = |text: String| {
        let time = calendar::parse_moment(&text, |ms| Some(wall_ms().saturating_sub(ms)));
        time.ok_or_else(|| {
            Error::Invalid(format!(
                "{field}: `{text}` is not a time; use 1h, 7d, 2026-12-24 or 2026-12-24T09:30:00+08:00"
            ))
        })
    };
    text.map(read).transpose()
}
