//! Notices mistyped names: in a refusal, in something new, and in a search that finds nothing.

mod known;
mod similar;

use anyhow::anyhow;
use serde_json::Value;

use crate::{Common, printable};
pub use known::Kind;
pub use similar::hint;

/// The words before an unknown name in a controller's refusal, and what the name may stand for. Refusals
/// have only a text, and reading it also works with older controllers.
const UNKNOWN: [(&str, &[Kind]); 14] = [
    ("model: there is no ", &[Kind::MODEL, Kind::DEPLOYMENT]),
    ("there is no agent ", &[Kind::AGENT]),
    ("there is no alias ", &[Kind::ALIAS]),
    ("there is no controller ", &[Kind::CONTROLLER]),
    ("there is no deployment ", &[Kind::DEPLOYMENT, Kind::ALIAS]),
    ("there is no key ", &[Kind::KEY]),
    ("there is no legal hold ", &[Kind::HOLD]),
    ("there is no route ", &[Kind::ROUTE]),
    ("there is no rule ", &[Kind::RULE]),
    ("there is no tenant ", &[Kind::TENANT]),
    ("there is no project ", &[Kind::PROJECT]),
    ("no worker of ", &[Kind::DEPLOYMENT, Kind::ALIAS]),
    ("have no provider ", &[Kind::PROVIDER]),
    ("has no permission for ", &[Kind::PROVIDER]),
];

/// Adds "did you mean" to an error about an unknown name.
pub async fn with_hint(error: anyhow::Error, common: &Common) -> anyhow::Error {
    let refusal = error.root_cause().to_string();
    let unknown = UNKNOWN.iter().filter_map(|(words, kinds)| {
        let (_, rest) = refusal.split_once(words)?;
        Some((rest.split([';', ' ']).next()?, *kinds))
    });
    // An unknown project has no guard, word list or permission either.
    let lacking = refusal
        .strip_prefix("project ")
        .and_then(|rest| rest.split_once(" has no "));
    let lacking = lacking.map(|(name, _)| (name, &[Kind::PROJECT][..]));

    for (name, kinds) in unknown.chain(lacking) {
        for kind in kinds {
            let hint = hint(name, kind.list(&common.admin()).await.names());
            if !hint.is_empty() {
                return anyhow!("{error:#}{hint}");
            }
        }
    }
    error
}

/// Warns if the name of something new is close to one of the `others`.
pub fn warn_if_similar<'a>(noun: &str, name: &str, others: impl Iterator<Item = &'a str>) {
    let hint = similar::hint_for_new(name, others);
    if !hint.is_empty() {
        eprintln!(
            "warning: {}",
            printable::line(&format!("{noun} {name} is new{hint}"))
        );
    }
}

/// Warns if there is no such key, project, tenant, model or site. It is no error, because records outlast
/// what they name. The name is not repeated, because somebody may have given a key's secret for its id.
pub async fn warn_if_unknown(kind: &str, name: Option<&str>, common: &Common) {
    let Some(name) = name else { return };
    if kind == "model" {
        return warn_if_unknown_model(name, common).await;
    }
    let listed = format!("{kind}s");
    let Ok(listing) = common
        .admin()
        .get::<Value>(&format!("/v1/{listed}?stale=true"))
        .await
    else {
        return;
    };
    let (all, verb): (Vec<_>, _) = match listing[&listed].as_array() {
        Some(all) => (all.iter().collect(), " list"),
        // This site and the other.
        None => (vec![&listing, &listing["partner"]], ""),
    };
    let fields = ["id", "access_key", "name", "site"];
    let names = all
        .into_iter()
        .flat_map(|one| fields.map(|field| one[field].as_str()));
    let names: Vec<&str> = names.flatten().collect();
    if !names.contains(&name) {
        let hint = hint(name, names.into_iter());
        eprintln!("warning: there is no such {kind}; see izar {kind}s{verb}{hint}");
    }
}

/// Requests are counted under the deployment or hosted model that took them, whatever name they used.
async fn warn_if_unknown_model(name: &str, common: &Common) {
    let admin = common.admin();
    let deployments = Kind::DEPLOYMENT.list(&admin).await;
    let hosted = Kind::HOSTED_MODEL.list(&admin).await;
    let names = || deployments.names().chain(hosted.names());
    if !deployments.was_read() || names().any(|known| known == name) {
        return;
    }
    if Kind::ROUTE.list(&admin).await.find(name).is_some() {
        eprintln!(
            "warning: {name} is a route or an alias; name one of its models, from izar routes list"
        );
    } else {
        let hint = hint(name, names());
        eprintln!("warning: there is no such model; see izar models list{hint}");
    }
}
