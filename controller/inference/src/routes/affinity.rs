//! Session affinity for routes. Finds what a request has in common with those that must get the same target: its end
//! user, or else its conversation. Nothing is stored for this.

use izar_common::blob::Sha256Hasher;
use izar_common::chat::{ChatMessage, MessageRole};
use izar_common::id::{ContextId, TurnId};
use izar_common::image::AttachmentSource;
use izar_state::deployments::routes::ModelRoute;

use super::rendezvous::RouteAffinity;
use crate::InferenceService;
use crate::auth::ApiCaller;
use crate::input::{ConversationTarget, InferenceRequest, Prompt};
use crate::offload::offload_if_large;
use crate::request_context::RequestContext;

pub async fn of_request(
    inference: &InferenceService,
    ctx: &RequestContext,
    caller: &ApiCaller,
    request: &InferenceRequest,
    route: &ModelRoute,
) -> RouteAffinity {
    if ctx.user.is_some() || route.targets.len() < 2 {
        return of_user(ctx);
    }
    let found = match (request.options.store, request.prompts.first()) {
        // A context has the id of its first turn.
        (Some(ConversationTarget::New), _) => None,
        (
            Some(
                ConversationTarget::Continue(ContextId(first))
                | ConversationTarget::Conversation(first),
            ),
            _,
        ) => Some(of_turn(first)),
        (
            Some(ConversationTarget::Branch {
                parent: Some(parent),
                ..
            }),
            _,
        ) => of_response_tree(inference, caller, parent, route).await,
        (_, Some(Prompt::Chat(chat))) => chat
            .messages
            .iter()
            .find(|message| message.role == MessageRole::User)
            .map(of_first_question),
        _ => None,
    };
    found.unwrap_or_else(|| of_turn(ctx.turn_id))
}

/// A request without a user has no affinity with any other.
pub fn of_user(ctx: &RequestContext) -> RouteAffinity {
    match ctx.user {
        Some(user) => RouteAffinity::Hashed(user.0.into()),
        None => of_turn(ctx.turn_id),
    }
}

fn of_turn(turn: TurnId) -> RouteAffinity {
    RouteAffinity::Hashed(turn.0.to_be_bytes().into())
}

/// A client that keeps the history repeats its first question. Its system message may change with the date.
fn of_first_question(question: &ChatMessage) -> RouteAffinity {
    let mut hasher = Sha256Hasher::default();
    let files = question
        .attachments
        .iter()
        .map(|attachment| match &attachment.source {
            AttachmentSource::Data(file) => &file[..],
            AttachmentSource::File(id) => id.as_bytes(),
        });
    for bytes in files.chain([question.content.as_bytes()]) {
        offload_if_large(bytes.len(), || hasher.update(bytes));
    }
    RouteAffinity::Hashed(hasher.finish().0.into())
}

/// The first response of a tree was routed by its question, which is stored in another form. So later ones follow that
/// response's model. If the tree cannot be read, admission reports why.
async fn of_response_tree(
    inference: &InferenceService,
    caller: &ApiCaller,
    parent: TurnId,
    route: &ModelRoute,
) -> Option<RouteAffinity> {
    inference.raft.read_index().await.ok()?;
    let root = inference
        .contexts
        .find_tree(caller, parent)
        .ok()?
        .first()?
        .turn;
    let stored = inference
        .contexts
        .read_exchange(&caller.tenant, root)
        .await
        .ok()?;
    let model = stored.receipt.map(|(metadata, ..)| metadata.model);
    let target = model.filter(|model| {
        route
            .targets
            .iter()
            .any(|weighted| weighted.deployment == *model && weighted.weight > 0)
    });
    Some(target.map_or_else(|| of_turn(root), RouteAffinity::Target))
}
