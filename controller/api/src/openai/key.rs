//! `GET /v1/key`: what the caller's own key may do, and what it has used today. Any valid key may ask.
//!
//! It shows what this controller knows, without waiting for a quorum.

use std::sync::Arc;

use izar_gateway::request::AuthorizedRequest;
use izar_inference::quota::QuotaAccounting;
use izar_state::access::policy::ApiOperationScope;
use serde_json::json;

use super::objects::{HandlerResult, json_response};

pub async fn show(
    quotas: Arc<QuotaAccounting>,
    AuthorizedRequest { caller, ctx, .. }: AuthorizedRequest,
) -> HandlerResult {
    let key = &caller.key;
    let project = &caller.project;
    let today = quotas.today(&caller);
    let [key_usage, project_usage] = quotas.usage_on_day(&caller, today.day);
    // The project's usage includes what other keys have used.
    let shows_project = caller
        .check_request_scopes(ApiOperationScope::Usage, &ctx)
        .is_ok();
    let project_usage = shows_project.then_some(project_usage);
    let budgets = ["project", "tenant"]
        .into_iter()
        .zip(quotas.budgets(&caller, today.day));
    let budgets: Vec<_> = budgets
        .filter_map(|(owner, budget)| {
            let budget = budget?;
            Some(json!({
                "of": owner, "tokens_per_month": budget.limit, "used": shows_project.then(|| budget.taken()),
                "resets_ms": today.reset_ms(budget.unit),
            }))
        })
        .collect();
    json_response(&json!({
        "object": "key", "id": key.id, "roles": key.roles, "policy": key.policy, "today": key_usage,
        "project": {"id": project.id, "policy": project.policy, "today": project_usage},
        "tenant": caller.tenant, "day": today.day.to_string(), "resets_ms": today.span_ms.end, "budgets": budgets,
    }))
}

/// `GET /user/balance`, which DeepSeek's clients call to test a key. There is no money here, so it only says
/// whether the caller's quotas have tokens left.
pub async fn balance(quotas: Arc<QuotaAccounting>, request: AuthorizedRequest) -> HandlerResult {
    let is_available = quotas.tokens_left(&request.caller) != Some(0);
    json_response(&json!({"is_available": is_available, "balance_infos": []}))
}
