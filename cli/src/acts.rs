//! `izar whoami` and `izar acts`: administrators, and what they did.

use clap::Args;
use izar_admin_types::access::AdminIdentity;
use izar_admin_types::audit::{AdminActPage, AdminActRecord, AuditTrailPosition, differences};
use izar_client::admin::percent_encode;
use serde_json::json;

use crate::{GlobalArgs, period, show};

#[derive(Debug, Args)]
pub struct AdminActsArgs {
    /// Maximum number of entries to show
    #[arg(long, default_value_t = 50)]
    limit: usize,
    /// Only this administrator: a user's name, or a key's id
    #[arg(long, value_name = "NAME")]
    actor: Option<String>,
}

pub async fn whoami(globals: &GlobalArgs) -> anyhow::Result<()> {
    let caller: AdminIdentity = globals.admin().get("/v1/whoami").await?;
    let roles: Vec<_> = caller.roles.iter().map(|role| role.as_str()).collect();
    let roles = if roles.is_empty() {
        "no role".to_owned()
    } else {
        roles.join(", ")
    };
    show::print(globals.json, &caller, |caller| {
        format!("{}: {roles}\n", caller.name)
    })
}

pub async fn list(
    AdminActsArgs { limit, actor }: AdminActsArgs,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let filter = actor.map_or_else(String::new, |name| {
        format!("&actor={}", percent_encode(name.trim()))
    });
    let mut acts = Vec::new();
    let mut next = Some(AuditTrailPosition::END);
    while let Some(before) = next.filter(|_| acts.len() <= limit) {
        let page: AdminActPage = globals
            .get_listing(&format!("/v1/acts?before={before}{filter}"))
            .await?;
        acts.extend(page.acts);
        next = page.next;
    }
    let is_truncated = acts.len() > limit;
    acts.truncate(limit);
    if acts.is_empty() && !filter.is_empty() {
        eprintln!("warning: no act has this administrator; check the name, which must be exact");
    }

    let row = |AdminActRecord { at_ms, act, .. }: &AdminActRecord| {
        let change = match &act.refused {
            Some(reason) => format!("refused: {reason}"),
            None => differences::describe_differences(&differences::of_act(act)),
        };
        // A key that was revoked by its secret is not in the path.
        let call = match act.before["id"].as_str() {
            Some(id) if !act.call.request.contains(id) => format!("{} ({id})", act.call.request),
            _ => act.call.request.clone(),
        };
        vec![
            show::time(*at_ms),
            match act.address {
                Some(address) => format!("{} from {address}", act.call.actor),
                None => act.call.actor.clone(),
            },
            call,
            change,
        ]
    };
    let listing = json!({"acts": acts, "truncated": is_truncated});
    show::print(globals.json, &listing, |_| {
        show::table(
            &["TIME (UTC)", "WHO", "CALL", "CHANGE"],
            &acts.iter().map(row).collect::<Vec<_>>(),
        )
    })?;
    if is_truncated && !globals.json {
        period::note_truncated_list(limit);
    }
    Ok(())
}
