//! `izar agents drain`: empties an agent, and says why if it cannot.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use izar_admin_types::{Agents, Deployments, Standing, WithOldNames};
use izar_client::admin::escape;
use serde_json::Value;

use super::set_standing;
use crate::duration::{SECOND_MS, count};
use crate::{Common, show};

/// How often the progress is checked.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long to wait by default while a worker fits nowhere else. An agent that restarts is back by then.
const NO_ROOM_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Name of the agent
    agent: String,
    /// Time (seconds, or such as 5m) that running answers may take to finish once replacements are ready; after that,
    /// they move
    #[arg(long, value_name = "TIME", default_value_t = 30, value_parser = count::<SECOND_MS, u64>)]
    within: u64,
    /// Return at once, without waiting until the agent is empty
    #[arg(long, conflicts_with_all = ["timeout", "force"])]
    no_wait: bool,
    /// Fail if the agent is not empty after this time [default: after 60 s in which no other agent has room]
    #[arg(long, value_name = "TIME", value_parser = count::<SECOND_MS, u64>)]
    timeout: Option<u64>,
    /// Instead of failing, stop the remaining workers, even if that leaves a model without a replica; without
    /// --timeout, workers that fit nowhere else are stopped after --within
    #[arg(long)]
    force: bool,
}

/// What is still on the agent.
#[derive(Default)]
struct Remaining {
    reasons: Vec<String>,
    /// Some worker has a replacement, so waiting helps.
    is_moving: bool,
}

pub async fn run(options: Options, common: &Common) -> anyhow::Result<()> {
    let (agent, admin) = (&options.agent, common.admin());
    let standing = Some(Standing::Draining {
        within_ms: options.within.saturating_mul(1_000),
    });
    let mut detail = set_standing(agent, standing, &admin).await?;
    if options.no_wait {
        return show::print(common.json, &WithOldNames(&detail), |_| {
            format!("agent {agent} is being drained\n")
        });
    }

    let began = Instant::now();
    let mut last_moved = began;
    let mut reported = String::new();
    while detail.planned > 0 {
        let remaining = remaining(agent, &admin.get(&common.listing("/v1/deployments")).await?);
        let reasons = remaining.reasons.join("; ");
        if remaining.is_moving {
            last_moved = Instant::now();
        }
        if options.is_overdue(began.elapsed(), last_moved.elapsed()) {
            ensure!(
                options.force,
                "agent {agent} is not empty: {reasons}. It keeps serving, and the drain goes on. Make room on another agent, add --force, or cancel with izar agents uncordon {agent}"
            );
            let _: Value = admin
                .delete(&format!("/v1/agents/{}/workers", escape(agent)))
                .await?;
        } else if reasons != reported && !reasons.is_empty() && !common.json {
            eprintln!("agent {agent}: {reasons}");
        }
        reported = reasons;

        tokio::time::sleep(LOOK_EVERY).await;
        let Agents { agents, .. } = admin.get("/v1/agents").await?;
        let found = agents
            .into_iter()
            .find(|detail| detail.agent.as_str() == agent);
        detail = found.with_context(|| format!("agent {agent} is no longer known"))?;
        ensure!(
            detail.standing == standing,
            "the drain of agent {agent} was cancelled"
        );
    }
    show::print(common.json, &WithOldNames(&detail), |_| {
        format!(
            "agent {agent} is empty. Stop it, or return it to service with izar agents uncordon {agent}.\n"
        )
    })
}

impl Options {
    fn is_overdue(&self, waited: Duration, stuck: Duration) -> bool {
        match self.timeout {
            Some(timeout) => waited.as_secs() >= timeout,
            None if self.force => stuck.as_secs() > self.within,
            None => stuck >= NO_ROOM_TIMEOUT,
        }
    }
}

fn remaining(agent: &str, deployments: &Deployments) -> Remaining {
    let mut remaining = Remaining::default();
    for deployment in &deployments.deployments {
        for worker in deployment
            .workers
            .iter()
            .filter(|worker| worker.agent.as_str() == agent)
        {
            let name = &worker.worker;
            remaining.is_moving |= worker.retiring || deployment.unmet.is_empty();
            remaining
                .reasons
                .push(match (worker.retiring, deployment.unmet.as_str()) {
                    (true, _) => format!("{name} is finishing its answers"),
                    (false, "") => format!("{name} is waiting for its replacement"),
                    (false, unmet) => format!("{name} cannot be replaced ({unmet})"),
                });
        }
    }
    remaining
}
