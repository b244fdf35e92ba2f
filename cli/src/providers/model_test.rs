//! `izar providers test`: has the controller try hosted models, because only it has their keys and its network.

use std::time::Duration;

use anyhow::{bail, ensure};
use izar_admin_types::routes::{ProviderTestResult, ProviderView, TestProvider};

use crate::{GlobalArgs, show};

/// A model has a minute for each of its six questions.
const PROVIDER_TEST_TIMEOUT: Duration = Duration::from_secs(400);

/// Fails if a model answers no plain chat. A missing feature is only shown.
pub async fn run(name_filter: Option<&str>, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let providers: Vec<ProviderView> = admin.get("/v1/providers?stale=true").await?;
    let mut results: Vec<ProviderTestResult> = Vec::new();
    for provider in providers {
        for model in provider.models {
            if name_filter.is_none_or(|name| name == provider.name || name == model.as_str()) {
                let request = TestProvider { model };
                results.push(
                    admin
                        .post_with_timeout("/v1/provider-test", &request, PROVIDER_TEST_TIMEOUT)
                        .await?,
                );
            }
        }
    }
    if results.is_empty() {
        let name = name_filter.unwrap_or("at all");
        bail!("this controller's settings have no provider {name}; see izar providers list");
    }
    show::print(globals.json, &results, |all| format_results(all))?;
    let failed: Vec<_> = results
        .iter()
        .filter(|one| !one.works)
        .map(|one| one.model.as_str())
        .collect();
    ensure!(failed.is_empty(), "{} cannot answer", failed.join(", "));
    Ok(())
}

fn format_results(results: &[ProviderTestResult]) -> String {
    let mut rows = Vec::new();
    for model_result in results {
        for check in &model_result.checks {
            let result = match &check.problem {
                None => "ok".to_owned(),
                Some(problem) if model_result.works => format!("no: {problem}"),
                Some(problem) => format!("FAILED: {problem}"),
            };
            rows.push(vec![
                model_result.model.to_string(),
                check.check.clone(),
                result,
            ]);
        }
    }
    show::table(&["MODEL", "CHECK", "RESULT"], &rows)
}
