//! `izar whoami` and `izar acts`: administrators, and what they did.

use clap::Args;
use izar_admin_types::access::Administrator;
use izar_admin_types::audit::{Acts, Line, Position, differences};
use izar_client::admin::escape;
use serde_json::json;

use crate::{Common, period, show};

#[derive(Debug, Args)]
pub struct Options {
    /// Maximum number of entries to show
    #[arg(long, default_value_t = 50)]
    limit: usize,
    /// Only this administrator: a user's name, or a key's id
    #[arg(long, value_name = "NAME")]
    actor: Option<String>,
}

pub async fn whoami(common: &Common) -> anyhow::Result<()> {
    let caller: Administrator = common.admin().get("/v1/whoami").await?;
    let roles: Vec<_> = caller.roles.iter().map(|role| role.as_str()).collect();
    let roles = if roles.is_empty() {
        "no role".to_owned()
    } else {
        roles.join(", ")
    };
    show::print(common.json, &caller, |caller| {
        format!("{}: {roles}\n", caller.name)
    })
}

pub async fn list(Options { limit, actor }: Options, common: &Common) -> anyhow::Result<()> {
    let filter = actor.map_or_else(String::new, |name| {
        format!("&actor={}", escape(name.trim()))
    });
    let (mut acts, mut next) = (Vec::new(), Some(Position::END));
    while let Some(before) = next.filter(|_| acts.len() < limit) {
        let page: Acts = common
            .admin()
            .get(&common.listing(&format!("/v1/acts?before={before}{filter}")))
            .await?;
        acts.extend(page.acts);
        next = page.next;
    }
    acts.truncate(limit);
    if acts.is_empty() && !filter.is_empty() {
        eprintln!("warning: no act has this administrator; check the name, which must be exact");
    }

    let row = |Line { at_ms, act, .. }: &Line| {
        let change = match &act.refused {
            Some(reason) => format!("refused: {reason}"),
            None => differences::in_words(&differences::of(act)),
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
    show::print(common.json, &json!({"acts": acts}), |_| {
        show::table(
            &["TIME (UTC)", "WHO", "CALL", "CHANGE"],
            &acts.iter().map(row).collect::<Vec<_>>(),
        )
    })?;
    if acts.len() == limit && !common.json {
        period::note_limit(limit);
    }
    Ok(())
}
