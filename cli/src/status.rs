//! `izar status`: the state of the cluster, as one controller sees it. A verdict comes first, then the details.

mod verdict;

use std::time::Duration;

use anyhow::Context;
use izar_admin_types::overview::DashboardOverview;
use izar_admin_types::{
    AnswerCacheStats, ControllerStatus, DeploymentList, MAX_RAFT_TERMS_PER_SITE_LIFE,
    RAFT_INDEXES_PER_SITE_LIFE,
};
use izar_client::admin::AdminClient;
use izar_dev::discovery;

use crate::{GlobalArgs, show};
use verdict::SiteHealth;

/// A struggling controller must not hold back the details that it has already sent.
const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn run(globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let status: ControllerStatus = admin.get("/v1/status").await?;
    if globals.json {
        return show::print(true, &status, format_status);
    }
    let mut site = fetch_site_health(&admin, &status).await;
    if let Ok(site) = &mut site
        && status.last_backup.is_none()
        && admin
            .socket()
            .and_then(discovery::find_cluster_at)
            .is_some()
    {
        site.excuse_missing_backup();
    }
    let verdict = verdict::format_verdict(&status, &site);
    show::write(&format!("{verdict}\n{}", format_status(&status)))
}

/// Like the status, the overview needs no quorum and no particular role.
async fn fetch_site_health(
    admin: &AdminClient,
    status: &ControllerStatus,
) -> anyhow::Result<SiteHealth> {
    let request = admin.get::<DashboardOverview>("/v1/overview");
    let overview = tokio::time::timeout(OVERVIEW_TIMEOUT, request).await;
    let mut site = SiteHealth::from(overview.context("the controller is too slow")??);
    if status
        .deployments
        .iter()
        .any(|one| one.serving() < one.wanted)
    {
        let request = admin.get::<DeploymentList>("/v1/deployments?stale=true");
        // Without the list, replicas that start are called missing.
        if let Ok(Ok(list)) = tokio::time::timeout(OVERVIEW_TIMEOUT, request).await {
            site.note_starting(&list.deployments);
        }
    }
    Ok(site)
}

fn format_status(status: &ControllerStatus) -> String {
    let leader = match &status.leader {
        Some(leader) if *leader == status.node => "leads".to_owned(),
        Some(leader) => format!("follows {leader}"),
        None => "sees NO LEADER (without a quorum, nothing can be changed or recorded)".to_owned(),
    };
    let members: Vec<&str> = status.members.iter().map(|m| m.node.as_str()).collect();
    let mut out = format!(
        "{} {leader}; life {}, term {}, applied {}; members {}; version {}, {}\napi {}",
        status.node,
        status.life_number,
        // Each life has its own range of numbers.
        status.term % MAX_RAFT_TERMS_PER_SITE_LIFE,
        status.applied % RAFT_INDEXES_PER_SITE_LIFE,
        members.join(" "),
        status.version,
        crate::level::format_level(&status.upgrade),
        status.api.endpoint,
    );
    if let Some(plain) = &status.api.plaintext_endpoint {
        out += &format!(" and {plain}");
    }
    out += &format!("; {} requests run here", status.running);
    if status.drill {
        out += "; DRILL: an isolated copy, made by izar restore --drill";
    }
    if status.draining {
        out += "; DRAINING: clients move to other controllers (izar undrain cancels it)";
    }
    if status.is_leaving {
        out += "; OUT OF SERVICE: this site makes a planned stop (see izar sites)";
    }
    if status.is_retired {
        out += "; RETIRED: this site refuses requests (switch it off, and destroy its disks)";
    }
    if status.retired_site_answers {
        out += "; the retired site still runs (switch it off, and destroy its disks)";
    }
    out += &match &status.last_backup {
        Some(backup) => format!("; last backup {}", show::time(backup.taken_ms)),
        None => "; no backup yet".to_owned(),
    };
    if let Some(sending) = &status.sending_state {
        let sent = show::bytes(sending.bytes);
        out += &format!("; sending its state to {}: {sent} so far", sending.to);
    }
    let refused: Vec<String> = status
        .refused
        .iter()
        .filter(|(_, n)| **n > 0)
        .map(|(what, n)| format!("{n} {what}"))
        .collect();
    if !refused.is_empty() {
        out += &format!("; refused since the start: {}", refused.join(", "));
    }
    out += &format_cache_stats(status.cache);
    out += "\n\n";
    let rows: Vec<Vec<String>> = status
        .deployments
        .iter()
        .map(|deployment| {
            vec![
                deployment.name.to_string(),
                show::short_hash(&deployment.revision),
                deployment.wanted.to_string(),
                deployment.serving().to_string()
                    + &show::outdated_note(deployment.serving_outdated),
            ]
        })
        .collect();
    out += &show::table(&["DEPLOYMENT", "REVISION", "WANTED", "READY"], &rows);
    out += "\n";
    let rows: Vec<Vec<String>> = status
        .agents
        .iter()
        .map(|agent| {
            let state = if agent.connected {
                "connected"
            } else {
                "disconnected"
            };
            vec![
                agent.agent.to_string(),
                state.to_owned(),
                agent.workers.to_string(),
                agent.ready.to_string(),
            ]
        })
        .collect();
    out += &show::table(&["AGENT", "STATE", "WORKERS", "READY"], &rows);
    out
}

/// A line about the answer cache, if it is in use.
fn format_cache_stats(
    AnswerCacheStats {
        hits,
        misses,
        redis_up,
    }: AnswerCacheStats,
) -> String {
    let lookups = hits + misses;
    let redis = match redis_up {
        None if lookups == 0 => return String::new(),
        None => "",
        Some(true) => "; Redis is up",
        Some(false) => "; Redis is DOWN",
    };
    let percent = 100 * hits / lookups.max(1);
    format!("\ncache: {percent} % hits ({hits} of {lookups} since the start){redis}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_quorum_comes_first() {
        let status: ControllerStatus = serde_json::from_value(serde_json::json!({
            "node": "c1", "version": "0.5.0", "role": "alone", "leader": null, "term": 3, "applied": 9,
            "members": [{"node": "c1", "address": "127.0.0.1:1"}, {"node": "c2", "address": "127.0.0.1:2"}],
            "api": {"endpoint": "https://127.0.0.1:8443", "plaintext_endpoint": null},
            "agents": [], "deployments": [], "running": 0, "refused": {"peers": 2, "admin": 0},
        }))
        .unwrap();
        let text = format_status(&status);
        assert!(text.starts_with("c1 sees NO LEADER"), "{text}");
        assert!(
            text.contains("refused since the start: 2 peers\n"),
            "{text}"
        );
    }
}
