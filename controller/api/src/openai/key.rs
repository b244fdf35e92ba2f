//! `GET /v1/key`: what the caller's own key may do, and what it has used today. Any valid key may ask.
//!
//! It shows what this controller knows, without waiting for a quorum.

use std::sync::Arc;

use izar_gateway::request::Taken;
use izar_inference::quota::Quotas;
use izar_state::access::policy::Operation;
use serde_json::json;

use super::objects::{Answered, answer};

pub async fn show(quotas: Arc<Quotas>, Taken { caller, ctx, .. }: Taken) -> Answered {
    let (key, project) = (&caller.key, &caller.project);
    let (today, _) = quotas.today(&caller);
    let [own, shared] = quotas.spent(&caller, today.day);
    // This includes what other keys have used.
    let shared = Some(shared).filter(|_| caller.check_in(Operation::Usage, &ctx).is_ok());
    answer(&json!({
        "object": "key", "id": key.id, "roles": key.roles, "policy": key.policy, "today": own,
        "project": {"id": project.id, "policy": project.policy, "today": shared},
        "tenant": caller.tenant, "day": today.day.to_string(), "resets_ms": today.span_ms.end,
    }))
}

/// `GET /user/balance`, which DeepSeek's clients call to test a key. There is no money here, so it only says
/// whether today's quota has tokens left.
pub async fn balance(quotas: Arc<Quotas>, taken: Taken) -> Answered {
    let is_available = quotas.tokens_left(&taken.caller) != Some(0);
    answer(&json!({"is_available": is_available, "balance_infos": []}))
}
