//! Notices mistyped names: in a refusal, in something new, and in a search that finds nothing.

mod kinds;
mod listing;
mod similar;

use anyhow::{anyhow, bail, ensure};
use serde_json::Value;

use crate::{GlobalArgs, printable};
pub use listing::{FetchedResourceRows, ResourceKind};
pub use similar::did_you_mean;

/// The words before an unknown name in a controller's refusal, and what the name may stand for. Refusals
/// have only a text.
const UNKNOWN_RESOURCE_ERROR_PATTERNS: [(&str, &[ResourceKind]); 15] = [
    (
        "model: there is no ",
        &[ResourceKind::MODEL, ResourceKind::DEPLOYMENT],
    ),
    ("there is no agent ", &[ResourceKind::AGENT]),
    ("there is no alias ", &[ResourceKind::ALIAS]),
    ("there is no controller ", &[ResourceKind::CONTROLLER]),
    (
        "there is no deployment ",
        &[ResourceKind::DEPLOYMENT, ResourceKind::ALIAS],
    ),
    ("has no weighted target ", &[ResourceKind::DEPLOYMENT]),
    ("there is no key ", &[ResourceKind::API_KEY]),
    ("there is no legal hold ", &[ResourceKind::LEGAL_HOLD]),
    ("there is no route ", &[ResourceKind::ROUTE]),
    ("there is no rule ", &[ResourceKind::ALERT_RULE]),
    ("there is no tenant ", &[ResourceKind::TENANT]),
    ("there is no project ", &[ResourceKind::PROJECT]),
    (
        "no worker of ",
        &[ResourceKind::DEPLOYMENT, ResourceKind::ALIAS],
    ),
    ("have no provider ", &[ResourceKind::PROVIDER]),
    ("has no permission for ", &[ResourceKind::PROVIDER]),
];

/// Adds "did you mean" to an error about an unknown name, or says what else the name stands for.
pub async fn with_hint(error: anyhow::Error, globals: &GlobalArgs) -> anyhow::Error {
    let refusal = error.root_cause().to_string();
    if let Some(explanation) = kinds::explain(&refusal, globals).await {
        return anyhow!(explanation);
    }
    let unknown_names = UNKNOWN_RESOURCE_ERROR_PATTERNS
        .iter()
        .filter_map(|(words, kinds)| {
            let (_, rest) = refusal.split_once(words)?;
            Some((rest.split([';', ' ']).next()?, *kinds))
        });
    // An unknown project has no guard, word list or permission either.
    let unknown_project = refusal
        .strip_prefix("project ")
        .and_then(|rest| rest.split_once(" has no "));
    let unknown_project = unknown_project.map(|(name, _)| (name, &[ResourceKind::PROJECT][..]));

    for (name, kinds) in unknown_names.chain(unknown_project) {
        for kind in kinds {
            let hint = did_you_mean(name, kind.list(&globals.admin()).await.names());
            if !hint.is_empty() {
                return anyhow!("{error:#}{hint}");
            }
        }
    }
    error
}

/// Warns if the name of something new is close to one of the `others`.
pub fn warn_if_similar<'a>(noun: &str, name: &str, others: impl Iterator<Item = &'a str>) {
    let hint = similar::did_you_mean_for_new(name, others);
    if !hint.is_empty() {
        eprintln!(
            "warning: {}",
            printable::line(&format!("{noun} {name} is new{hint}"))
        );
    }
}

/// Fails if there is no such key, project, tenant, model or site. Records outlast what they name, so call it only
/// after an empty result. A key's id is not repeated, because somebody may have given its secret instead.
pub async fn require_known(
    kind: &str,
    name: Option<&str>,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let Some(name) = name else { return Ok(()) };
    if kind == "model" {
        return require_known_model(name, globals).await;
    }
    let collection = format!("{kind}s");
    let Ok(listing) = globals
        .admin()
        .get::<Value>(&format!("/v1/{collection}?stale=true"))
        .await
    else {
        return Ok(());
    };
    let (rows, subcommand): (Vec<_>, _) = match listing[&collection].as_array() {
        Some(rows) => (rows.iter().collect(), " list"),
        // This site and the other.
        None => (vec![&listing, &listing["partner"]], ""),
    };
    let fields = ["id", "access_key", "name", "site"];
    let names = rows
        .into_iter()
        .flat_map(|row| fields.map(|field| row[field].as_str()));
    let names: Vec<&str> = names.flatten().collect();
    if !names.contains(&name) {
        let hint = did_you_mean(name, names.into_iter());
        let named = if kind == "key" {
            String::new()
        } else {
            format!(": {name}")
        };
        bail!("there is no such {kind}{named}; see izar {kind}s{subcommand}{hint}");
    }
    Ok(())
}

/// Requests are counted under the deployment or hosted model that took them, whatever name they used.
async fn require_known_model(name: &str, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let deployments = ResourceKind::DEPLOYMENT.list(&admin).await;
    let hosted = ResourceKind::HOSTED_MODEL.list(&admin).await;
    let names = || deployments.names().chain(hosted.names());
    if !deployments.was_read() || names().any(|known| known == name) {
        return Ok(());
    }
    ensure!(
        ResourceKind::ROUTE.list(&admin).await.find(name).is_none(),
        "{name} is a route or an alias; name one of its models, from izar routes list"
    );
    let hint = did_you_mean(name, names());
    bail!("there is no such model; see izar models list{hint}")
}
