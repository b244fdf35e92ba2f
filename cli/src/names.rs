//! Warns of names that the cluster does not know. A mistyped name must not pass for proof that nothing
//! happened. It is no error, because records outlast what they name.

use izar_admin_types::calendar;
use izar_common::clock::wall_ms;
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

/// Warns, once, of a period that ends before it begins, which finds nothing either.
pub fn warn_if_reversed(begin: &Option<String>, end: &Option<String>) {
    static ONCE: std::sync::Once = std::sync::Once::new();
    let time = |text: &str| {
        calendar::parse_time(text)
            .or_else(|| calendar::parse_time(&format!("{text}T00:00:00Z")))
            .or_else(|| wall_ms().checked_sub(calendar::parse_duration(text)?))
    };
    if let [Some(begin), Some(end)] = [begin, end].map(|text| text.as_deref().and_then(time))
        && end < begin
    {
        ONCE.call_once(|| eprintln!("warning: the period ends before it begins"));
    }
}
