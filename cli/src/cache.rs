//! `izar cache`: empties the answer cache.

use clap::Subcommand;
use izar_admin_types::storage::AnswerCacheClearResult;
use izar_common::id::TenantId;

use crate::{GlobalArgs, show};

#[derive(Debug, Subcommand)]
pub enum AnswerCacheCommand {
    /// Stop reusing the answers that this site has cached so far; no stored data is erased
    Clear {
        /// Only the answers of this tenant [default: all tenants]
        tenant: Option<TenantId>,
    },
}

pub async fn run(
    AnswerCacheCommand::Clear { tenant }: AnswerCacheCommand,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let path = match tenant {
        Some(tenant) => format!("/v1/tenants/{tenant}/cache"),
        None => "/v1/cache".to_owned(),
    };
    let cleared: AnswerCacheClearResult = globals.admin().delete(&path).await?;
    show::print(globals.json, &cleared, format_result)
}

fn format_result(cleared: &AnswerCacheClearResult) -> String {
    let mut text = match &cleared.tenant {
        Some(tenant) => format!("cleared the cached answers of tenant {tenant}\n"),
        None => "cleared the cached answers of all tenants\n".to_owned(),
    };
    if cleared.has_other_site {
        text += "the other site has its own cache: run this command there too\n";
    }
    text
}
