//! Explains a refusal whose name exists, but as another kind of thing.
//!
//! Deployments, aliases and routes share one namespace, and clients call all of them alike. "There is no deployment
//! chat" therefore misleads while requests for `chat` are answered.

use super::listing::ResourceKind;
use crate::GlobalArgs;

/// The words before the name in a refusal, and what the command needs.
const EXPECTED_KINDS: [(&str, &str); 5] = [
    ("there is no deployment ", "a deployment"),
    ("no worker of ", "a deployment"),
    ("there is no alias ", "an alias"),
    ("there is no route ", "a route"),
    ("model: there is no ", "a model"),
];

/// A better message for a controller's refusal, if its name is of the wrong kind.
pub async fn explain(refusal: &str, globals: &GlobalArgs) -> Option<String> {
    if let Some(name) = taken_route_name(refusal) {
        return Some(format!(
            "the name is taken by route {name}; change its targets with `izar routes set {name}`, or free the name with `izar routes remove {name}`"
        ));
    }
    let (name, expected) = EXPECTED_KINDS.into_iter().find_map(|(words, expected)| {
        let rest = refusal.strip_prefix(words)?;
        Some((rest.split([';', ' ']).next()?, expected))
    })?;

    let admin = globals.admin();
    let deployments = ResourceKind::DEPLOYMENT.list(&admin).await;
    let aliases = ResourceKind::ALIAS.list(&admin).await;
    let routes = ResourceKind::ROUTE.list(&admin).await;
    if deployments.find(name).is_some() {
        return matches!(expected, "an alias" | "a route").then(|| {
            format!(
                "{name} is a deployment, not {expected}; see izar routes list for routes and aliases"
            )
        });
    }
    if let Some(row) = aliases.find(name) {
        let deployment = row["name"].as_str()?;
        // Logs take an alias, so its deployment really has no worker.
        return refusal.starts_with("there is no deployment ").then(|| {
            format!(
                "{name} is an alias, not a deployment; name {deployment} instead, or remove the alias with `izar models unalias {name}`"
            )
        });
    }
    routes.find(name).filter(|_| expected != "a route")?;
    Some(format!(
        "{name} is a route, not {expected}; `izar routes list` shows its deployments, `izar routes set {name}` changes it, and `izar routes remove {name}` removes it"
    ))
}

/// The name in "route NAME: it uses the name NAME".
fn taken_route_name(refusal: &str) -> Option<&str> {
    let (route, rest) = refusal
        .strip_prefix("route ")?
        .split_once(": it uses the name ")?;
    (rest.split(';').next() == Some(route)).then_some(route)
}
