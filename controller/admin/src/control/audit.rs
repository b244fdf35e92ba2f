//! `/v1/audit`: searches, exports and proofs of the audit trail, its full texts, and legal holds.

use std::str::FromStr;

use axum::Json;
use axum::extract::{Path, State};
use axum::response::Response;
use izar_admin_types::audit::proof::AuditProofBundle;
use izar_admin_types::audit::rows::{AuditRowKind, AuditRowPage};
use izar_admin_types::audit::{
    AuditSearchEntry, AuditSearchPage, AuditedTurnTexts, LegalHoldList, MAX_AUDIT_PAGE_RECORDS,
};
use izar_cluster::audit::export::AuditExportFilter;
use izar_cluster::audit::search::{self, AuditScanStart, AuditSearchQuery};
use izar_cluster::audit::users::EndUserNameHash;
use izar_cluster::audit::{export, proof, rows};
use izar_common::clock::wall_ms;
use izar_common::id::{Hash, LegalHoldId, TenantId, TurnId};
use izar_common::tasks::spawn_blocking;
use izar_consensus::chunk_pipe;
use izar_consensus::store::StoreReader;
use izar_state::ReplicatedState;
use izar_state::access::keys;
use izar_state::audit::{AuditCommand, AuditEvent, AuditRecord, AuditTrailPosition, LegalHold};
use izar_state::calendar;
use izar_state::command::{AdminCallEffect, Command};
use izar_state::preconditions::CommandPrecondition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::error::Error;
use super::listings::{QueryParams, StaleReadQuery, parse_query};
use super::proposals::{UnreadJsonBody, check_range, read_json, retry_on_conflict};
use super::{ControlApi, ControlApiState, backup, explain};

/// The default number of records on a page.
const DEFAULT_AUDIT_PAGE_RECORDS: u32 = 100;
/// The longest reason of a legal hold, in bytes.
const MAX_LEGAL_HOLD_REASON_BYTES: u32 = 500;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct AuditRecordsQuery {
    since: Option<String>,
    until: Option<String>,
    site: Option<String>,
    event: Option<String>,
    kind: Option<AuditRowKind>,
    tenant: Option<String>,
    project: Option<String>,
    /// The calls with this key, and the changes to it.
    key: Option<String>,
    /// The requests for this deployment or hosted model, and the changes to a deployment, model or route of this name.
    deployment: Option<String>,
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
    /// The position of the last record of the previous page; with `after`, the oldest come first. For rows, the
    /// `next` of the previous page.
    before: Option<AuditTrailPosition>,
    after: Option<AuditTrailPosition>,
    limit: Option<u32>,
    stale: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AuditExportQuery {
    since: Option<String>,
    until: Option<String>,
    tenant: Option<String>,
    project: Option<String>,
    #[serde(default)]
    stale: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct AuditDigestQuery {
    tenant: TenantId,
    sha256: Hash,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PutHold {
    reason: String,
    since: Option<String>,
    /// Replace the hold of this name even if it has another reason, or keeps older records.
    #[serde(default)]
    replace: bool,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct AuditPublicKeyResponse {
    public_key: Hash,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct KeyedTextDigestResponse {
    digest: Hash,
    other_digests: Vec<Hash>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct ReleaseLegalHoldResponse {
    released: String,
}

pub(super) async fn search(
    State(control): ControlApiState,
    query: QueryParams<AuditRecordsQuery>,
) -> Result<Json<AuditSearchPage>, Error> {
    search_page(&control, parse_query(query)?, None).await
}

/// Returns a page of records, with `user` only of that end user's turns and refusals.
pub(super) async fn search_page(
    control: &ControlApi,
    query: AuditRecordsQuery,
    user: Option<EndUserNameHash>,
) -> Result<Json<AuditSearchPage>, Error> {
    let start = match query.after {
        Some(after) => AuditScanStart::After(after),
        None => query
            .before
            .map_or(AuditScanStart::FROM_NEWEST, AuditScanStart::Before),
    };
    let limit = page_limit(&query)?;
    let (store_reader, query) = control.prepare_search(query, user).await?;
    // A search by status would miss every turn, because only its end has one.
    let is_by_status = query.status.is_some()
        || matches!(
            query.kind,
            Some(AuditRowKind::Refused | AuditRowKind::Failed)
        );
    if is_by_status && (query.has_routing_filter() || query.deployment.is_some()) {
        return Err(Error::Invalid("no record of a turn has both its status and its user, deployment, route, provider or guard, so these cannot be combined in a list of records".into()));
    }
    let indexes = control.deps.audit.indexes();
    let page =
        read_blocking(move || search::find_page(&store_reader, &indexes, &query, start, limit));
    Ok(Json(page.await?))
}

pub(super) async fn search_rows(
    State(control): ControlApiState,
    query: QueryParams<AuditRecordsQuery>,
) -> Result<Json<AuditRowPage>, Error> {
    row_page(&control, parse_query(query)?, None).await
}

/// Like [`search_page`], with one row for each request and each change.
pub(super) async fn row_page(
    control: &ControlApi,
    query: AuditRecordsQuery,
    user: Option<EndUserNameHash>,
) -> Result<Json<AuditRowPage>, Error> {
    if query.after.is_some() {
        return Err(Error::Invalid(
            "after: rows are listed only newest first".into(),
        ));
    }
    let before = query.before.unwrap_or(AuditTrailPosition::END);
    let limit = page_limit(&query)?;
    let (store_reader, query) = control.prepare_search(query, user).await?;
    let indexes = control.deps.audit.indexes();
    let page =
        read_blocking(move || rows::find_page(&store_reader, &indexes, &query, before, limit));
    Ok(Json(page.await?))
}

/// With `stale`, an export needs no quorum, and only the manifest signs the newest records.
pub(super) async fn export(
    State(control): ControlApiState,
    query: QueryParams<AuditExportQuery>,
) -> Result<Response, Error> {
    let AuditExportQuery {
        since,
        until,
        tenant,
        project,
        stale,
    } = parse_query(query)?;
    let (since_ms, until_ms) = parse_period(since, until)?;
    let store_reader = control.audit_reader(stale).await?;
    control
        .check_owner(&store_reader, tenant.as_deref(), project.as_deref())
        .await?;
    let filter = AuditExportFilter {
        since_ms,
        until_ms,
        tenant,
        project,
    };
    let audit = control.deps.audit.clone();
    let state = control.deps.raft.state();
    control
        .try_record_local_act("", "exported the audit trail")
        .await;
    if !stale {
        audit.flush_pending().await;
        audit.sign().await?;
    }
    let store_reader = control.audit_reader(stale).await?;
    let site = state.read(|state| state.site().clone());
    Ok(backup::streaming_response(chunk_pipe::spawn_chunk_writer(
        move |out| {
            Ok(export::send(
                &store_reader,
                &audit.indexes(),
                &site,
                &filter,
                audit.key(),
                audit.other_signers(),
                out,
            )?)
        },
    )))
}

pub(super) async fn prove(
    State(control): ControlApiState,
    Path(id): Path<String>,
) -> Result<Json<AuditProofBundle>, Error> {
    let request = explain::parse_request_id(&id)?;
    let audit = &control.deps.audit;
    audit.sign().await?;
    let entries = control.audit_records_of(request, None).await?;
    let store_reader = control.audit_reader(false).await?;
    let audit = audit.clone();
    let proofs = read_blocking(move || {
        let indexes = audit.indexes();
        let each = entries
            .iter()
            .map(|entry| proof::prove(&store_reader, &indexes, entry));
        let proofs = AuditProofBundle::new(
            each.collect::<Result<_, _>>()?,
            audit.key(),
            proof::signers_of(&store_reader, &entries, audit.other_signers())?,
        );
        proofs.verify(proofs.public_key)?;
        Ok(proofs)
    });
    Ok(Json(proofs.await?))
}

/// Returns a request's texts. The read is committed to the audit trail first, so nobody reads a text without a record.
pub(super) async fn read_texts(
    State(control): ControlApiState,
    Path(id): Path<String>,
) -> Result<Json<AuditedTurnTexts>, Error> {
    let request = explain::parse_request_id(&id)?;
    let before = String::new();
    let after = "read the texts of a request".to_owned();
    control
        .propose_admin_call(AdminCallEffect::Local { before, after })
        .await?;

    let text = |entry: &AuditSearchEntry| match serde_json::from_str(entry.record.get()) {
        Ok(AuditRecord {
            what: AuditEvent::Text(text),
            ..
        }) => Some(text),
        _ => None,
    };
    let entries = control.audit_records_of(request, Some("text")).await?;
    let text_parts: Vec<_> = entries.iter().filter_map(text).collect();
    let texts = control
        .deps
        .audit
        .read_texts(&text_parts)
        .await
        .map_err(internal_error)?;
    let erased = || Error::NotFound(format!("the texts of {request} have been erased"));
    texts.map(Json).ok_or_else(erased)
}

pub(super) async fn public_key(State(control): ControlApiState) -> Json<AuditPublicKeyResponse> {
    Json(AuditPublicKeyResponse {
        public_key: control.deps.audit.key().public_key(),
    })
}

pub(super) async fn digest(
    State(control): ControlApiState,
    query: QueryParams<AuditDigestQuery>,
) -> Result<Json<KeyedTextDigestResponse>, Error> {
    let AuditDigestQuery { tenant, sha256 } = parse_query(query)?;
    // A digest can confirm a guess about a prompt, so computing it is recorded like reading the prompt.
    let before = String::new();
    let after = "computed a digest".to_owned();
    control
        .propose_admin_call(AdminCallEffect::Local { before, after })
        .await?;
    let audit = &control.deps.audit;
    Ok(Json(KeyedTextDigestResponse {
        digest: audit.key().digest(&tenant, sha256),
        other_digests: audit.other_digests(&tenant, sha256),
    }))
}

pub(super) async fn list_holds(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<LegalHoldList>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    let holds = config.legal_holds.values().cloned().collect();
    Ok(Json(LegalHoldList { holds }))
}

pub(super) async fn place_hold(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<PutHold>,
) -> Result<Json<LegalHold>, Error> {
    let PutHold {
        reason,
        since,
        replace,
    } = read_json(body).await?;
    check_range(
        "the length of reason",
        reason.len() as u32,
        1,
        MAX_LEGAL_HOLD_REASON_BYTES,
    )?;
    let hold = LegalHold {
        name: parse_field("name", &name)?,
        reason,
        since_ms: parse_time_field("since", since)?.unwrap_or(0),
    };
    retry_on_conflict(|| async {
        let config = control.linearizable_config().await?;
        let old = config.legal_holds.get(&hold.name);
        if !replace && old.is_some_and(|old| !hold.extends(old)) {
            return Err(Error::Conflict(format!(
                "legal hold {name} has another reason, or keeps older records; choose another name, or set replace"
            )));
        }
        let unchanged = CommandPrecondition::Hold(hold.name.clone(), old.cloned());
        let command = Command::Audit(AuditCommand::Hold(hold.clone()));
        control.propose_if_unchanged(vec![unchanged], command).await
    })
    .await?;
    Ok(Json(hold))
}

pub(super) async fn release_hold(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<ReleaseLegalHoldResponse>, Error> {
    let name: LegalHoldId = parse_field("name", &name)?;
    control
        .propose(Command::Audit(AuditCommand::Release(name.clone())))
        .await?;
    Ok(Json(ReleaseLegalHoldResponse {
        released: name.into(),
    }))
}

impl ControlApi {
    /// A reader of the audit trail. Unless `stale` is set, it has every record that was committed before this call.
    pub(super) async fn audit_reader(&self, stale: bool) -> Result<StoreReader, Error> {
        let raft = &self.deps.raft;
        Ok(if stale {
            raft.disk_reader()
        } else {
            raft.wait_for_flush().await?
        })
    }

    /// Checks a search's fields, and returns the trail to search.
    async fn prepare_search(
        &self,
        query: AuditRecordsQuery,
        user: Option<EndUserNameHash>,
    ) -> Result<(StoreReader, AuditSearchQuery), Error> {
        let (since_ms, until_ms) = parse_period(query.since, query.until)?;
        let status = query.status.map(|text| parse_field("status", &text));
        let status = status.transpose()?;
        let request = query.request.as_deref().map(explain::parse_request_id);
        let request = request.transpose()?;
        let store_reader = self.audit_reader(query.stale).await?;
        self.check_owner(
            &store_reader,
            query.tenant.as_deref(),
            query.project.as_deref(),
        )
        .await?;
        let query = AuditSearchQuery {
            since_ms,
            until_ms,
            site: query.site,
            event: query.event,
            kind: query.kind,
            tenant: query.tenant,
            project: query.project,
            // Records name a key pair by its id, not by its access key.
            key: query
                .key
                .map(|key| keys::id_of_access_key(&key).map_or(key, |id| id.to_string())),
            deployment: query.deployment,
            actor: query.actor,
            status,
            requests: request.into_iter().collect(),
            // Only after catching up are all master keys known.
            user: user.map(|user| self.deps.audit.user_matcher(user)),
            route: query.route,
            provider: query.provider,
            guard: query.guard,
            config: Some(self.deps.raft.config().borrow().clone()),
            ..AuditSearchQuery::default()
        };
        let has_facts = matches!(
            query.event.as_deref(),
            None | Some("turn_opened" | "called" | "erased")
        );
        if query.has_routing_filter() && (!has_facts || query.actor.is_some()) {
            return Err(Error::Invalid("only turn_opened, called and erased records name a user, route, provider or guard, so these cannot be combined with actor or another event".into()));
        }
        Ok((store_reader, query))
    }

    /// Refuses a tenant or project that never existed, because finding nothing would look like evidence.
    async fn check_owner(
        &self,
        store_reader: &StoreReader,
        tenant: Option<&str>,
        project: Option<&str>,
    ) -> Result<(), Error> {
        // It keeps those that were removed.
        let config = self.deps.raft.config().borrow().clone();
        if let Some(tenant) = tenant.filter(|name| !config.tenants.contains_key(*name)) {
            return Err(Error::NotFound(format!("there is no tenant {tenant}")));
        }
        let Some(project) = project else {
            return Ok(());
        };
        let exists = match (config.projects.get(project), tenant) {
            (Some(known), Some(tenant)) if known.tenant.as_str() != tenant => {
                return Err(Error::Invalid(format!(
                    "project {project} does not belong to tenant {tenant}"
                )));
            }
            (Some(_), _) => true,
            // A restore may have lost a project whose records have come back.
            (None, _) => {
                let store_reader = store_reader.clone();
                let indexes = self.deps.audit.indexes();
                let name = project.to_owned();
                read_blocking(move || {
                    search::has_records_of_project(&store_reader, &indexes, &name)
                })
                .await?
            }
        };
        exists
            .then_some(())
            .ok_or_else(|| Error::NotFound(format!("there is no project {project}")))
    }

    /// A request's records, oldest first. Fails if there are none.
    async fn audit_records_of(
        &self,
        request: TurnId,
        event: Option<&str>,
    ) -> Result<Vec<AuditSearchEntry>, Error> {
        let search_query = AuditSearchQuery {
            requests: [request].into(),
            event: event.map(str::to_owned),
            ..AuditSearchQuery::default()
        };
        let store_reader = self.audit_reader(false).await?;
        let indexes = self.deps.audit.indexes();
        let entries = read_blocking(move || {
            let mut entries = Vec::<AuditSearchEntry>::new();
            loop {
                let after = entries.last().map(|last| last.position).unwrap_or_default();
                let page = search::find_page(
                    &store_reader,
                    &indexes,
                    &search_query,
                    AuditScanStart::After(after),
                    DEFAULT_AUDIT_PAGE_RECORDS as usize,
                )?;
                entries.extend(page.records);
                if !page.is_full || entries.len() >= MAX_AUDIT_PAGE_RECORDS as usize {
                    return Ok(entries);
                }
            }
        });
        let what = event.map_or("record", |_| "texts");
        let missing = || {
            let state = self.deps.raft.state();
            Error::NotFound(if state.read(ReplicatedState::may_lack_earlier_records) {
                format!(
                    "this site has no {what} of {request}, but it lacks some earlier records; ask the other site"
                )
            } else {
                format!("the audit trail has no {what} of {request}")
            })
        };
        Some(entries.await?)
            .filter(|all| !all.is_empty())
            .ok_or_else(missing)
    }
}

/// Runs `read` on a thread that may block. Its errors become internal errors.
pub(super) async fn read_blocking<T: Send + 'static>(
    read: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let read = spawn_blocking(read).await;
    read.map_err(anyhow::Error::from)
        .flatten()
        .map_err(internal_error)
}

fn page_limit(query: &AuditRecordsQuery) -> Result<usize, Error> {
    let limit = query.limit.unwrap_or(DEFAULT_AUDIT_PAGE_RECORDS);
    Ok(check_range("limit", limit, 1, MAX_AUDIT_PAGE_RECORDS)? as usize)
}

/// Parses the beginning and the end of a period, which must hold some time.
fn parse_period(
    since: Option<String>,
    until: Option<String>,
) -> Result<(Option<u64>, Option<u64>), Error> {
    let since_ms = parse_time_field("since", since)?;
    let until_ms = parse_time_field("until", until)?;
    if since_ms
        .zip(until_ms)
        .is_some_and(|(since, until)| since >= until)
    {
        return Err(Error::Invalid(
            "the period must begin before it ends".into(),
        ));
    }
    Ok((since_ms, until_ms))
}

fn internal_error(error: anyhow::Error) -> Error {
    Error::Internal(format!("{error:#}"))
}

pub(super) fn parse_field<T: FromStr<Err: std::fmt::Display>>(
    field: &str,
    text: &str,
) -> Result<T, Error> {
    text.parse()
        .map_err(|error| Error::Invalid(format!("{field}: {error}")))
}

/// Parses a time; a duration counts back from now.
pub(super) fn parse_time_field(field: &str, text: Option<String>) -> Result<Option<u64>, Error> {
    let read = |text: String| {
        let time = calendar::parse_operator_time(&text, |ms| Some(wall_ms().saturating_sub(ms)));
        time.ok_or_else(|| {
            Error::Invalid(format!(
                "{field}: `{text}` is not a time; use 1h, 7d, 2026-12-24 or 2026-12-24T09:30:00+08:00"
            ))
        })
    };
    text.map(read).transpose()
}
