//! `izar providers test`: has the controller try hosted models, because only it has their keys and its network.

use std::time::Duration;

use anyhow::{bail, ensure};
use izar_admin_types::routes::{ProviderInfo, ProviderTrial, TestProvider};

use crate::{Common, show};

/// A model has a minute for each of its six questions.
const TIMEOUT: Duration = Duration::from_secs(400);

/// Fails if a model answers no plain chat. A missing feature is only shown.
pub async fn run(wanted: Option<&str>, common: &Common) -> anyhow::Result<()> {
    let admin = common.admin();
    let providers: Vec<ProviderInfo> = admin.get("/v1/providers?stale=true").await?;
    let mut trials: Vec<ProviderTrial> = Vec::new();
    for provider in providers {
        for model in provider.models {
            if wanted.is_none_or(|name| name == provider.name || name == model.as_str()) {
                let order = TestProvider { model };
                trials.push(
                    admin
                        .post_within("/v1/provider-test", &order, TIMEOUT)
                        .await?,
                );
            }
        }
    }
    if trials.is_empty() {
        let name = wanted.unwrap_or("at all");
        bail!("this controller's settings have no provider {name}; see izar providers list");
    }
    show::print(common.json, &trials, |all| table(all))?;
    let failed: Vec<_> = trials
        .iter()
        .filter(|one| !one.works)
        .map(|one| one.model.as_str())
        .collect();
    ensure!(failed.is_empty(), "{} cannot answer", failed.join(", "));
    Ok(())
}

fn table(trials: &[ProviderTrial]) -> String {
    let mut rows = Vec::new();
    for trial in trials {
        for check in &trial.checks {
            let result = match &check.problem {
                None => "ok".to_owned(),
                Some(problem) if trial.works => format!("no: {problem}"),
                Some(problem) => format!("FAILED: {problem}"),
            };
            rows.push(vec![trial.model.to_string(), check.check.clone(), result]);
        }
    }
    show::table(&["MODEL", "CHECK", "RESULT"], &rows)
}
