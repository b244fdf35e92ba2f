//! What a bundle gets from the controller, and through it from each agent.

use futures_util::{StreamExt, stream};
use izar_admin_types::logs::AgentSupport;
use izar_client::admin::{Admin, escape};
use izar_terminal::redact::redact;
use serde_json::Value;

use super::archive::Archive;
use crate::printable;

/// Only the newest failed and abandoned requests are explained.
const EXPLAINED: usize = 20;
/// An agent that does not answer takes seconds.
const AGENTS_AT_ONCE: usize = 8;

const LISTINGS: [(&str, &str); 11] = [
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

pub async fn collect(admin: &Admin, archive: &mut Archive) {
    for (name, path) in LISTINGS {
        let mut answer = admin.get::<Value>(path).await;
        match (name, &mut answer) {
            ("changes", Ok(changes)) => review_changes(changes, archive),
            ("turns", Ok(turns)) => explain(admin, turns, archive).await,
            ("agents", Ok(agents)) => ask_agents(admin, agents, archive).await,
            ("agents", Err(_)) => archive.note_missing("agents/", "the agents could not be listed"),
            _ => {}
        }
        archive.add_json(&format!("{name}.json"), answer);
    }
    archive.add("metrics.txt", admin.metrics().await);
}

/// Secrets are recognized by their names, and a difference keeps its name apart from its values.
fn review_changes(listing: &mut Value, archive: &mut Archive) {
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

async fn ask_agents(admin: &Admin, listing: &Value, archive: &mut Archive) {
    let engine_output = archive.has_engine_output;
    let agents = listing["agents"].as_array().into_iter().flatten();
    let mut answers = stream::iter(agents)
        .map(|agent| async move {
            let name = agent["agent"].as_str().unwrap_or_default();
            let path = format!(
                "/v1/agents/{}/support?engine_output={engine_output}",
                escape(name)
            );
            (name, agent["gpus"] != 0, admin.get(&path).await)
        })
        .buffered(AGENTS_AT_ONCE);
    while let Some((name, has_cards, answer)) = answers.next().await {
        let folder = format!("agents/{name}/");
        match answer {
            Ok(support) => add_agent(&folder, support, has_cards, archive),
            Err(error) => archive.note_missing(&folder, &format!("{error:#}")),
        }
    }
}

fn add_agent(folder: &str, support: AgentSupport, has_cards: bool, archive: &mut Archive) {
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
    } else if let Some(error) = support.kernel_report_error.filter(|_| has_cards) {
        let why = format!("{error}; save the output of `izar-agent probe --kernels` there");
        archive.note_missing(&kernels, &why);
    }
}

/// What happened to the newest failed and abandoned requests.
async fn explain(admin: &Admin, turns: &Value, archive: &mut Archive) {
    for id in failed(turns) {
        let answer = admin.get(&format!("/v1/requests/{}", escape(&id))).await;
        archive.add_json(&format!("explained/{id}.json"), answer);
    }
}

fn failed(turns: &Value) -> Vec<String> {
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
        .take(EXPLAINED)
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
        let mut archive = Archive::new(false);
        review_changes(&mut listing, &mut archive);
        assert!(!listing.to_string().contains("hunter"), "{listing}");
        assert_eq!(listing["changes"][0]["differences"][1], differences[1]);
        assert_eq!(archive.missing().len(), 1);
    }

    #[test]
    fn failed_and_abandoned_requests_are_explained() {
        let turn = |id: &str, outcome: &str| json!({ "turn": id, "outcome": outcome });
        let turns = json!({ "turns": [turn("a", "finished"), turn("b", "failed"), turn("c", "abandoned")] });
        assert_eq!(failed(&turns), ["b", "c"]);
    }
}
