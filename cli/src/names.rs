//! Warns of names that the cluster does not know. A mistyped name must not pass for proof that nothing
//! happened. It is no error, because records outlast what they name.

use serde_json::Value;

use crate::Common;

/// Warns if there is no such key, project, tenant, model or site. The name is not repeated, because
/// somebody may have given a key's secret for its id.
pub async fn warn_if_unknown(kind: &str, name: Option<&str>, common: &Common) {
    let Some(name) = name else { return };
    let listed = match kind {
        "model" => "deployments".to_owned(),
        _ => format!("{kind}s"),
    };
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
    let is_named = |one: &&Value| {
        ["id", "access_key", "name", "site"]
            .iter()
            .any(|field| one[field] == name)
    };
    if !all.iter().any(is_named) {
        eprintln!("warning: there is no such {kind}; see izar {kind}s{verb}");
    }
}
