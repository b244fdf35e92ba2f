//! Finds, exports and erases what belongs to an end user.
//!
//! Names travel in bodies, because the audit trail and the logs of proxies keep URLs.

mod ownership;

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join_all;
use izar_admin_types::audit::AuditSearchPage;
use izar_admin_types::audit::rows::AuditRowPage;
use izar_admin_types::users::{ExportedUserTurn, UserErasureSummary, UserTurnPage};
use izar_cluster::audit::users::EndUserNameHash;
use izar_common::id::{ContextId, ProjectId, TurnId};
use izar_inference::admit::images::attachment_item_id;
use izar_inference::error::Error as ReadError;
use izar_inference::offload::offload_if_large;
use izar_state::ReplicatedState;
use izar_state::command::{AdminCallEffect, Command, CommandRejection};
use izar_state::conversations::ConversationExchange;
use izar_state::retention::ErasureCommand;
use izar_state::turns::user::EndUserDigest;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::audit::{self, AuditRecordsQuery, read_blocking};
use super::error::Error;
use super::listings::{QueryParams, parse_query};
use super::proposals::{UnreadJsonBody, read_json};
use super::{ControlApi, ControlApiState};
use ownership::FirstTurnOwnership;

/// A page of an export ends with the turn that reaches either limit.
const MAX_USER_EXPORT_PAGE_TURNS: usize = 100;
const MAX_USER_EXPORT_PAGE_BYTES: usize = 4 << 20;

/// How many erasures of whole conversations are proposed together.
const MAX_CONCURRENT_ERASURES: usize = 32;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SearchUser {
    user: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportUser {
    user: String,
    /// The `next` of the previous page.
    after: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EraseUser {
    user: String,
    #[serde(default)]
    dry_run: bool,
}

/// An end user of a project.
#[derive(Clone)]
struct ProjectEndUser {
    project: ProjectId,
    digests: Vec<EndUserDigest>,
}

/// The position of a turn in an export.
type UserExportCursor = (ContextId, TurnId);

pub(super) async fn search(
    State(control): ControlApiState,
    query: QueryParams<AuditRecordsQuery>,
    body: UnreadJsonBody<SearchUser>,
) -> Result<Json<AuditSearchPage>, Error> {
    let user = parse_user_name(&read_json(body).await?.user)?;
    audit::search_page(&control, parse_query(query)?, Some(user)).await
}

pub(super) async fn search_rows(
    State(control): ControlApiState,
    query: QueryParams<AuditRecordsQuery>,
    body: UnreadJsonBody<SearchUser>,
) -> Result<Json<AuditRowPage>, Error> {
    let user = parse_user_name(&read_json(body).await?.user)?;
    audit::row_page(&control, parse_query(query)?, Some(user)).await
}

/// Returns a page of an end user's turns. The read is committed to the audit trail first, so nobody reads a page
/// without a record.
pub(super) async fn export(
    State(control): ControlApiState,
    Path(project): Path<String>,
    body: UnreadJsonBody<ExportUser>,
) -> Result<Json<UserTurnPage>, Error> {
    let ExportUser { user, after } = read_json(body).await?;
    let after = after.as_deref().map(parse_cursor).transpose()?;
    let user = ProjectEndUser::find(&control, project, &user).await?;
    let digests: Vec<_> = user.digests.iter().map(ToString::to_string).collect();
    let act = AdminCallEffect::Local {
        before: String::new(),
        after: format!("exported the conversations of user {}", digests.join(", ")),
    };
    control.propose_admin_call(act).await?;

    let mut page = UserTurnPage::default();
    let mut bytes = 0;
    for exchange in user.next_page(&control, after).await? {
        let ConversationExchange { link, turn, .. } = exchange;
        let read = read_turn(&control, &exchange, &mut bytes).await;
        let read_error = |error| Error::Unavailable(format!("cannot read {turn}: {error}"));
        page.turns.push(read.map_err(read_error)?);
        if page.turns.len() == MAX_USER_EXPORT_PAGE_TURNS || bytes >= MAX_USER_EXPORT_PAGE_BYTES {
            page.next = Some(format!("{}.{turn}", link.context));
            break;
        }
    }
    Ok(Json(page))
}

pub(super) async fn erase(
    State(control): ControlApiState,
    Path(project): Path<String>,
    body: UnreadJsonBody<EraseUser>,
) -> Result<Json<UserErasureSummary>, Error> {
    let EraseUser { user, dry_run } = read_json(body).await?;
    let user = ProjectEndUser::find(&control, project, &user).await?;
    let ProjectEndUser { project, digests } = user.clone();
    let config = control.deps.raft.config().borrow().clone();
    let audit_texts_remain = config.text_keys.values().any(|key| key.project == project);

    let state = control.deps.raft.state();
    let mut contexts =
        state.read(|state| state.background_requests_of_user(&project, &digests).len());
    let state_copy = Arc::new(state.read(ReplicatedState::detached_copy));
    let mut implied_contexts = Vec::new();
    let mut shared_contexts = Vec::new();
    let mut after = None;
    while let Some(owned) = user
        .next_context_turns(&control, &state_copy, after)
        .await?
    {
        match owned.first_turn_owner {
            FirstTurnOwnership::Named => {}
            FirstTurnOwnership::Implied => implied_contexts.push(owned.context),
            FirstTurnOwnership::Shared => shared_contexts.push(owned.context.to_string()),
        }
        contexts += 1;
        after = Some(owned.context);
    }
    drop(state_copy);
    if !dry_run {
        // These come first: without the user's turns, a second attempt would not find them.
        erase_contexts(&control, &project, &implied_contexts).await?;
        control
            .propose(Command::Erasures(ErasureCommand::User(project, digests)))
            .await?;
    }
    Ok(Json(UserErasureSummary {
        contexts,
        shared_contexts,
        dry_run,
        audit_texts_remain,
    }))
}

async fn erase_contexts(
    control: &ControlApi,
    project: &ProjectId,
    ids: &[ContextId],
) -> Result<(), Error> {
    for chunk in ids.chunks(MAX_CONCURRENT_ERASURES) {
        let mut proposals = Vec::new();
        for id in chunk {
            let project = project.clone();
            let turn = Some(id.0);
            proposals.push(control.propose(Command::Erase { project, turn }));
        }
        for erased in join_all(proposals).await {
            // It may have expired meanwhile.
            if !matches!(erased, Err(Error::NotFound(_))) {
                erased?;
            }
        }
    }
    Ok(())
}

impl ProjectEndUser {
    async fn find(control: &ControlApi, project: String, name: &str) -> Result<Self, Error> {
        let user = parse_user_name(name)?;
        let config = control.linearizable_config().await?;
        let Some(found) = config.projects.get(project.as_str()) else {
            return Err(CommandRejection::UnknownProject(project).into());
        };
        Ok(Self {
            project: found.id.clone(),
            digests: control
                .deps
                .audit
                .user_matcher(user)
                .digests(&found.tenant, &project),
        })
    }

    /// The next turns of an export: at least a page, unless there are no more.
    async fn next_page(
        &self,
        control: &ControlApi,
        after: Option<UserExportCursor>,
    ) -> Result<Vec<ConversationExchange>, Error> {
        let state_copy = Arc::new(
            control
                .deps
                .raft
                .state()
                .read(ReplicatedState::detached_copy),
        );
        // The context in which the last page ended may have more turns.
        let mut last = after.map(|(id, _)| ContextId(TurnId(id.0.0.saturating_sub(1))));
        let mut page = Vec::new();
        while page.len() < MAX_USER_EXPORT_PAGE_TURNS
            && let Some(mut owned) = self.next_context_turns(control, &state_copy, last).await?
        {
            last = Some(owned.context);
            owned
                .turns
                .retain(|exchange| Some((exchange.link.context, exchange.turn)) > after);
            page.append(&mut owned.turns);
        }
        Ok(page)
    }
}

/// Opens a turn with its images, and adds their size to `bytes`.
async fn read_turn(
    control: &ControlApi,
    exchange: &ConversationExchange,
    bytes: &mut usize,
) -> Result<ExportedUserTurn, ReadError> {
    let contexts = &control.deps.contexts;
    let items = &control.deps.items;
    let stored_exchange = contexts
        .read_exchange(&exchange.tenant, exchange.turn)
        .await?;
    *bytes += exchange.bytes as usize;
    let metadata = stored_exchange
        .entry
        .as_ref()
        .and_then(|it| it.metadata.clone());
    let mut messages = Vec::new();
    for stored_message in stored_exchange.into_past_turn(exchange.turn).messages {
        let mut images = Vec::new();
        for id in stored_message
            .attachments
            .iter()
            .filter_map(attachment_item_id)
        {
            let item = items.find(&exchange.project, id, |_| true)?;
            let file = items.read_content(&item).await?;
            *bytes += file.len();
            images.push(offload_if_large(file.len(), || {
                BASE64_STANDARD.encode(&file)
            }));
        }
        let mut message = json!(stored_message);
        message["images"] = images.into();
        if let Some(fields) = message.as_object_mut() {
            fields.retain(|_, value| !value.is_null() && *value != json!([]));
        }
        messages.push(message);
    }
    Ok(ExportedUserTurn {
        context: exchange.link.context.to_string(),
        request: exchange.turn,
        parent: exchange.link.parent,
        at_ms: exchange.turn.ms(),
        messages,
        metadata,
    })
}

fn parse_user_name(name: &str) -> Result<EndUserNameHash, Error> {
    audit::parse_field("user", name)
}

fn parse_cursor(text: &str) -> Result<UserExportCursor, Error> {
    text.split_once('.')
        .and_then(|(context, turn)| Some((context.parse().ok()?, turn.parse().ok()?)))
        .ok_or_else(|| Error::Invalid("after: use the `next` of the previous page".into()))
}
