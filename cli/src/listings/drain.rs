//! `izar agents drain`: empties an agent, and says why if it cannot.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use izar_admin_types::{AgentList, DeploymentList, Standing};
use izar_client::admin::percent_encode;
use serde_json::Value;

use super::set_cordon_state;
use crate::duration::{MS_PER_SECOND, parse_units};
use crate::{GlobalArgs, show};

/// How often the progress is checked.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait by default while a worker fits nowhere else. An agent that restarts is back by then.
const DRAIN_NO_CAPACITY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same with `--force`, in seconds, unless `--within` is given.
const FORCED_DRAIN_NO_CAPACITY_TIMEOUT_S: u64 = 30;

#[derive(Debug, clap::Args)]
pub struct DrainAgentArgs {
    /// Name of the agent
    agent: String,
    /// Time (seconds, or such as 5m) that running answers may take to finish once replacements are ready; after that,
    /// they move, or are cut if they cannot; 1d, the maximum, means the default [default: they move after 30 s, and
    /// those that cannot are awaited]
    #[arg(long, value_name = "TIME", value_parser = parse_units::<MS_PER_SECOND, u64>)]
    within: Option<u64>,
    /// Return at once, without waiting until the agent is empty
    #[arg(long, conflicts_with_all = ["timeout", "force"])]
    no_wait: bool,
    /// Fail if the agent is not empty after this time [default: after 60 s in which no other agent has room]
    #[arg(long, value_name = "TIME", value_parser = parse_units::<MS_PER_SECOND, u64>)]
    timeout: Option<u64>,
    /// Instead of failing, stop the remaining workers, even if that leaves a model without a replica; without
    /// --timeout, workers that fit nowhere else are stopped after --within, or 30 s
    #[arg(long)]
    force: bool,
}

/// Why workers are still on a draining agent.
#[derive(Default)]
struct DrainDelayReasons {
    reasons: Vec<String>,
    /// Some worker has a replacement, so waiting helps.
    is_moving: bool,
}

pub async fn run(args: DrainAgentArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let agent = &args.agent;
    let admin = globals.admin();
    ensure!(
        args.within <= Some(Standing::MAX_WITHIN_MS / MS_PER_SECOND),
        "--within: at most 1d"
    );
    let cordon_state = match args.limit_s() {
        Some(seconds) => Standing::Draining {
            within_ms: seconds * MS_PER_SECOND,
        },
        None => Standing::DRAINING_WITHOUT_LIMIT,
    };
    let mut detail = set_cordon_state(agent, Some(cordon_state), &admin).await?;
    if args.no_wait {
        return show::print(globals.json, &detail, |_| {
            format!("agent {agent} is being drained\n")
        });
    }

    let began = Instant::now();
    let mut last_moved = began;
    let mut reported = String::new();
    while detail.planned > 0 {
        let remaining = remaining_workers(
            agent,
            detail.planned as usize,
            &admin.get(&globals.listing_path("/v1/deployments")).await?,
        );
        let reasons = remaining.reasons.join("; ");
        if remaining.is_moving {
            last_moved = Instant::now();
        }
        if args.is_overdue(began.elapsed(), last_moved.elapsed()) {
            let remedy = if remaining.is_moving {
                "Wait, limit its answers with --within"
            } else {
                "Make room on another agent"
            };
            ensure!(
                args.force,
                "agent {agent} is not empty: {reasons}. It keeps serving, and the drain goes on. {remedy}, add --force, or cancel with izar agents uncordon {agent}"
            );
            let _: Value = admin
                .delete(&format!("/v1/agents/{}/workers", percent_encode(agent)))
                .await?;
        } else if reasons != reported && !reasons.is_empty() && !globals.json {
            eprintln!("agent {agent}: {reasons}");
        }
        reported = reasons;

        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        let AgentList { agents, .. } = admin.get("/v1/agents").await?;
        let found = agents
            .into_iter()
            .find(|detail| detail.agent.as_str() == agent);
        detail = found.with_context(|| format!("agent {agent} is no longer known"))?;
        ensure!(
            matches!(detail.standing, Some(Standing::Draining { .. })),
            "the drain of agent {agent} was cancelled"
        );
    }
    show::print(globals.json, &detail, |_| {
        format!(
            "agent {agent} is empty. Stop it, or return it to service with izar agents uncordon {agent}.\n"
        )
    })
}

impl DrainAgentArgs {
    /// `--within`, unless it is the maximum, which sets no limit.
    fn limit_s(&self) -> Option<u64> {
        self.within
            .filter(|seconds| *seconds < Standing::MAX_WITHIN_MS / MS_PER_SECOND)
    }

    fn is_overdue(&self, waited: Duration, stuck: Duration) -> bool {
        match self.timeout {
            Some(timeout) => waited.as_secs() >= timeout,
            None if self.force => {
                stuck.as_secs() > self.limit_s().unwrap_or(FORCED_DRAIN_NO_CAPACITY_TIMEOUT_S)
            }
            None => stuck >= DRAIN_NO_CAPACITY_TIMEOUT,
        }
    }
}

/// `planned` counts the agent's workers in the plan, which includes those of removed deployments.
fn remaining_workers(
    agent: &str,
    planned: usize,
    deployments: &DeploymentList,
) -> DrainDelayReasons {
    let mut remaining = DrainDelayReasons::default();
    for deployment in &deployments.deployments {
        for worker in deployment
            .workers
            .iter()
            .filter(|worker| worker.parts().any(|part| part.agent.as_str() == agent))
        {
            let name = &worker.worker;
            remaining.is_moving |= worker.retiring || deployment.unmet.is_empty();
            remaining
                .reasons
                .push(match (worker.retiring, deployment.unmet.as_str()) {
                    (true, _) if worker.immovable_answers > 0 => {
                        format!("{name} is {}", worker.detail)
                    }
                    (true, _) => format!("{name} is finishing its answers"),
                    (false, "") => format!("{name} is waiting for its replacement"),
                    (false, unmet) => format!("{name} cannot be replaced ({unmet})"),
                });
        }
    }
    if planned > remaining.reasons.len() {
        remaining.is_moving = true;
        let reason = "workers of removed deployments are finishing their answers";
        remaining.reasons.push(reason.to_owned());
    }
    remaining
}
