//! Collects what a support bundle gets from the controller, and through it from each agent.

use futures_util::{StreamExt, stream};
use izar_admin_types::logs::AgentSupportBundle;
use izar_client::admin::{AdminClient, percent_encode};
use izar_terminal::redact::redact;
use serde_json::Value;

use super::archive::SupportArchive;
use crate::printable;

/// Only the newest failed and abandoned requests are explained.
const MAX_BUNDLED_FAILED_REQUESTS: usize = 20;
/// Agents are queried concurrently, because one that does not respond takes seconds.
const MAX_CONCURRENT_AGENT_REQUESTS: usize = 8;

const SUPPORT_BUNDLE_API_PATHS: [(&str, &str); 11] = [
    ("status", "/v1/status"),
    ("alerts", "/v1/alerts"),
    ("agents", "/v1/agents?stale=true"),
    ("gpus", "/v1/gpus"),
    ("deployments", "/v1/deployments?stale=true"),
    ("models", "/v1/models?stale=true"),
    ("routes", "/v1/routes?stale=true"),
    ("changes", "/v1/changes?stale=true"),
    ("sites", "/v1/sites"),
    ("requests", "/v1/requests"),
    // A few minutes of a busy cluster.
    ("turns", "/v1/turns?stale=true&limit=500"),
];

pub async fn collect(admin: &AdminClient, archive: &mut SupportArchive) {
    for (name, path) in SUPPORT_BUNDLE_API_PATHS {
        let mut response = admin.get::<Value>(path).await;
        match (name, &mut response) {
            ("changes", Ok(changes)) => redact_changes(changes, archive),
            ("turns", Ok(turns)) => explain_failed_turns(admin, turns, archive).await,
            ("agents", Ok(agents)) => collect_from_agents(admin, agents, archive).await,
            ("agents", Err(_)) => archive.note_missing("agents/", "the agents could not be listed"),
            _ => {}
        }
        archive.add_json(&format!("{name}.json"), response);
    }
    archive.add("metrics.txt", admin.metrics().await);
}

/// Redacts secrets in the list of changes, and notes if the list is incomplete. The archive recognizes a secret by its
/// name, but a difference has the name and the values in separate fields.
fn redact_changes(listing: &mut Value, archive: &mut SupportArchive) {
    if listing["is_complete"] == false {
        archive.note_missing(
            "some of changes.json",
            "this controller has not read all of the audit trail",
        );
    }
    for change in listing["changes"].as_array_mut().into_iter().flatten() {
        for difference in change["differences"].as_array_mut().into_iter().flatten() {
            for side in ["before", "after"] {
                let Some(value) = difference[side].as_str() else {
                    continue;
                };
                let setting = format!("{}: {value}", difference["field"]);
                if redact(&setting) != setting {
                    difference[side] = "(redacted)".into();
                }
            }
        }
    }
}

async fn collect_from_agents(admin: &AdminClient, listing: &Value, archive: &mut SupportArchive) {
    let engine_output = archive.has_engine_output;
    let agents = listing["agents"].as_array().into_iter().flatten();
    let mut responses = stream::iter(agents)
        .map(|agent| async move {
            let name = agent["agent"].as_str().unwrap_or_default();
            let path = format!(
                "/v1/agents/{}/support?engine_output={engine_output}",
                percent_encode(name)
            );
            (name, agent["gpus"] != 0, admin.get(&path).await)
        })
        .buffered(MAX_CONCURRENT_AGENT_REQUESTS);
    while let Some((name, has_gpus, response)) = responses.next().await {
        let folder = format!("agents/{name}/");
        match response {
            Ok(support) => add_agent(&folder, support, has_gpus, archive),
            Err(error) => archive.note_missing(&folder, &format!("{error:#}")),
        }
    }
}

fn add_agent(
    folder: &str,
    support: AgentSupportBundle,
    has_gpus: bool,
    archive: &mut SupportArchive,
) {
    let mut text = String::new();
    for log in support.workers {
        text += &format!("== {}\n", log.worker);
        for line in &log.lines {
            text += &format!("{}\n", printable::line(line));
        }
    }
    let workers = format!("{folder}workers.txt");
    archive.add(&workers, Ok(text));
    if support.more_workers > 0 {
        let why = format!(
            "{} more workers; see izar models logs",
            support.more_workers
        );
        archive.note_missing(&workers, &why);
    }

    let kernels = format!("{folder}kernels.txt");
    if let Some(report) = support.kernel_report {
        archive.add(&kernels, Ok(report));
    } else if let Some(error) = support.kernel_report_error.filter(|_| has_gpus) {
        let why = format!("{error}; save the output of `izar-agent probe --kernels` there");
        archive.note_missing(&kernels, &why);
    }
}

/// Adds an explanation of each of the newest failed and abandoned requests.
async fn explain_failed_turns(admin: &AdminClient, turns: &Value, archive: &mut SupportArchive) {
    for id in failed_turn_ids(turns) {
        let response = admin
            .get(&format!("/v1/requests/{}", percent_encode(&id)))
            .await;
        archive.add_json(&format!("explained/{id}.json"), response);
    }
}

fn failed_turn_ids(turns: &Value) -> Vec<String> {
    let has_failed = |turn: &&Value| {
        ["failed", "abandoned"]
            .iter()
            .any(|outcome| turn["outcome"] == *outcome)
    };
    let turns = turns["turns"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(has_failed);
    turns
        .filter_map(|turn| turn["turn"].as_str().map(str::to_owned))
        .take(MAX_BUNDLED_FAILED_REQUESTS)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changes_lose_their_secrets_and_say_if_some_are_missing() {
        let differences = json!([
            {"field": "engine.external.options.hf-token", "before": "\"hunter1\"", "after": "\"hunter2\""},
            {"field": "engine.max_batch", "before": "16", "after": "1"},
        ]);
        let mut listing = json!({"changes": [{"differences": differences}], "is_complete": false});
        let mut archive = SupportArchive::new(false);
        redact_changes(&mut listing, &mut archive);
        assert!(!listing.to_string().contains("hunter"), "{listing}");
        assert_eq!(listing["changes"][0]["differences"][1], differences[1]);
        assert_eq!(archive.missing().len(), 1);
    }

    #[test]
    fn failed_and_abandoned_requests_are_explained() {
        let turn = |id: &str, outcome: &str| json!({ "turn": id, "outcome": outcome });
        let turns = json!({ "turns": [turn("a", "finished"), turn("b", "failed"), turn("c", "abandoned")] });
        assert_eq!(failed_turn_ids(&turns), ["b", "c"]);
    }
}
