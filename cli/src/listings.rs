//! `izar agents`, `izar requests`, `izar turns` and `izar explain`: agents, running requests, and
//! the record of requests.

mod drain;

use clap::Subcommand;
use izar_admin_types::audit::RequestFacts;
use izar_admin_types::trace::EventKind;
use izar_admin_types::{self as view, Standing, WithOldNames};
use izar_client::admin::{Admin, escape};
use izar_common::clock::wall_ms;
use serde_json::{Value, json};

use crate::filters::describe;
use crate::history::Selection;
use crate::{Common, duration, show};

#[derive(Debug, Subcommand)]
pub enum Agents {
    /// List agents and their workers
    List,
    /// Stop placing workers on an agent, and send it requests only if no other agent can take them
    Cordon {
        /// Name of the agent
        agent: String,
    },
    /// Return a cordoned or draining agent to normal service
    Uncordon {
        /// Name of the agent
        agent: String,
    },
    /// Remove an agent that is gone for good from this controller's list; run it on each controller
    #[command(visible_alias = "forget")]
    Remove {
        /// Name of the agent
        agent: String,
    },
    /// Cordon an agent and move its workers and running answers to other agents
    Drain(drain::Options),
}

#[derive(Debug, Subcommand)]
pub enum Requests {
    /// List the requests running on this controller
    List,
}

#[derive(Debug, Subcommand)]
pub enum Turns {
    /// List recorded requests (turns), newest first
    List {
        /// Maximum number of turns to list
        #[arg(long, default_value_t = 50)]
        limit: usize,
        /// List only turns that are still open
        #[arg(long)]
        open: bool,
        #[command(flatten)]
        selection: Selection,
        /// Only requests that took at least this long, such as 500ms or 10s
        #[arg(long, value_name = "DURATION", value_parser = duration::milliseconds)]
        min_duration: Option<u64>,
    },
}

pub async fn agents(command: Agents, common: &Common) -> anyhow::Result<()> {
    let (agent, standing, words) = match command {
        Agents::List => {
            let agents: view::Agents = common.admin().get("/v1/agents").await?;
            return show::print(common.json, &WithOldNames(&agents), |_| {
                human_agents(&agents)
            });
        }
        Agents::Remove { agent } => {
            let said: Value = common
                .admin()
                .delete(&format!("/v1/agents/{}", escape(&agent)))
                .await?;
            return show::print(common.json, &said, |_| {
                format!("agent {agent} is removed from this controller's list\n")
            });
        }
        Agents::Cordon { agent } => (agent, Some(Standing::Cordoned), "is cordoned"),
        Agents::Uncordon { agent } => (agent, None, "is back in normal service"),
        Agents::Drain(options) => return drain::run(options, common).await,
    };
    let detail = set_standing(&agent, standing, &common.admin()).await?;
    show::print(common.json, &WithOldNames(&detail), |_| {
        format!("agent {agent} {words}\n")
    })
}

pub async fn set_standing(
    agent: &str,
    standing: Option<Standing>,
    admin: &Admin,
) -> anyhow::Result<view::AgentDetail> {
    let path = format!("/v1/agents/{}/standing", escape(agent));
    admin.put(&path, &json!({ "standing": standing })).await
}

fn human_agents(agents: &view::Agents) -> String {
    let now = wall_ms();
    let mut rows = Vec::new();
    for a in &agents.agents {
        let heard = format!(
            "last report {} ago",
            show::duration(now.saturating_sub(a.last_report_ms))
        );
        rows.push(vec![
            a.agent.to_string(),
            view::agent_state(a.connected, a.standing, a.repair.as_ref()).to_owned(),
            show::or_dash(a.pid),
            a.jobs.to_string(),
            match (a.cores, a.memory_bytes) {
                (Some(cores), Some(memory)) => {
                    let gpus = a
                        .gpus
                        .filter(|gpus| *gpus > 0)
                        .map_or(String::new(), |gpus| format!("{gpus} GPUs, "));
                    let labels: String = a
                        .labels
                        .iter()
                        .map(|(key, value)| format!("{key}={value}, "))
                        .collect();
                    format!(
                        "{cores} cores, {}, {gpus}{labels}{heard}",
                        show::bytes(memory)
                    )
                }
                _ => heard,
            },
        ]);
        for w in &a.workers {
            let state = view::ReplicaState::from(w.state).to_string();
            let restarts = match w.restarts {
                0 => String::new(),
                1 => " (1 restart)".to_owned(),
                count => format!(" ({count} restarts)"),
            };
            let jobs = format!("{} + {} waiting", w.load.running, w.load.waiting);
            rows.push(vec![
                format!("  {}", w.worker),
                state + &restarts,
                show::or_dash(w.pid),
                jobs,
                w.detail.clone(),
            ]);
        }
    }
    show::table(&["AGENT / WORKER", "STATE", "PID", "JOBS", "DETAIL"], &rows)
}

pub async fn requests(command: Requests, common: &Common) -> anyhow::Result<()> {
    let Requests::List = command;
    let requests: view::Requests = common.admin().get("/v1/requests").await?;
    show::print(common.json, &requests, |requests| {
        let now = wall_ms();
        let rows: Vec<Vec<String>> = requests
            .requests
            .iter()
            .map(|r| {
                vec![
                    r.turn.to_string(),
                    r.deployment.to_string(),
                    r.key.to_string(),
                    show::or_dash(
                        r.worker
                            .as_ref()
                            .zip(r.agent.as_ref())
                            .map(|(worker, agent)| format!("{worker} on {agent}")),
                    ),
                    format!("{:?}", r.state).to_lowercase(),
                    r.prompt_tokens.to_string(),
                    r.tokens.to_string(),
                    r.moves.to_string(),
                    show::duration(now.saturating_sub(r.started_ms)),
                ]
            })
            .collect();
        let headers = [
            "REQUEST",
            "DEPLOYMENT",
            "KEY",
            "WORKER",
            "STATE",
            "IN",
            "OUT",
            "MOVES",
            "RUNS FOR",
        ];
        show::table(&headers, &rows)
    })
}

/// `izar explain`: what happened to one request, from every controller that was involved.
pub async fn explain(request: &str, common: &Common) -> anyhow::Result<()> {
    let explained: view::Explained = common
        .admin()
        .get(&format!("/v1/requests/{}", escape(request)))
        .await?;
    show::print(common.json, &explained, human_story)
}

/// The size of a prompt, which only a hosted model itself can count.
pub fn tokens_in(turn: &view::TurnView) -> String {
    match turn.is_reservation {
        true => format!("at most {}", turn.prompt_tokens),
        false => turn.prompt_tokens.to_string(),
    }
}

pub fn human_story(explained: &view::Explained) -> String {
    let mut lines = vec![format!("request {}", explained.turn)];
    match &explained.record {
        None => lines
            .push("  no record: the request was refused before it was recorded, or the record has expired".into()),
        Some(turn) => {
            let reason = turn
                .reason
                .as_ref()
                .map_or(String::new(), |reason| format!(": {reason}"));
            let exact = if turn.inexact {
                ", partly with another numerics id"
            } else {
                ""
            };
            let lasted = match (turn.duration_ms, turn.waited_ms) {
                (Some(all), Some(waited)) => {
                    format!(", {all} ms from arrival to end, {waited} of them waiting")
                }
                _ => String::new(),
            };
            lines.push(format!(
                "  record: {} by key {} of project {}, {} tokens in, {} out, {}{reason}{exact}{lasted}",
                turn.deployment, turn.key, turn.project, tokens_in(turn), turn.completion_tokens, turn.outcome
            ));
            let facts = RequestFacts::among(&turn.details.parameters);
            if let Some(version) = &turn.details.filter {
                let (prompt, answer) = (describe(&turn.details.hits), describe(&turn.answer_hits));
                lines.push(format!("  word list {}: found {prompt} in the prompt, and {answer} in the answer", show::short(version)));
            } else if facts.guard.is_some() {
                let (prompt, answer) = (describe(&turn.details.hits), describe(&turn.answer_hits));
                lines.push(format!("  guard: found {prompt} in the prompt, and {answer} in the answer"));
            }
            lines.extend(facts.route.map(|route| format!("  chosen by route {route}")));
            lines.extend(facts.sent_to.map(|host| format!("  hosted at {host}")));
            if turn.details.cached {
                lines.push("  answered from the cache".to_owned());
            }
        }
    }
    for story in &explained.stories {
        let trace = &story.trace;
        let state = if trace.running { ", still running" } else { "" };
        lines.push(format!(
            "  on {} since {} (UTC){state}",
            story.node,
            show::time(trace.started_ms)
        ));
        lines.extend(
            trace
                .events
                .iter()
                .map(|event| format!("    {:>8} ms  {}", event.at_ms, event_text(&event.what))),
        );
        if trace.more > 0 {
            lines.push(format!("    and {} more events", trace.more));
        }
        if let Some(drafted) = trace.drafted {
            let (accepted, rejected) = (drafted.accepted, drafted.rejected);
            lines.push(format!(
                "    draft tokens: {accepted} accepted, {rejected} rejected"
            ));
        }
        if !trace.omitted.is_empty() {
            lines.push(format!("    omitted: {}", trace.omitted.join(", ")));
        }
    }
    if !explained.unreachable.is_empty() {
        let nodes: Vec<&str> = explained
            .unreachable
            .iter()
            .map(|node| node.as_str())
            .collect();
        lines.push(format!("  could not be reached: {}", nodes.join(", ")));
    }
    if let Some(site) = &explained.unreachable_site {
        lines.push(format!("  could not be reached: site {site}"));
    }
    lines
        .iter()
        .map(|line| crate::printable::line(line) + "\n")
        .collect()
}

fn event_text(what: &EventKind) -> String {
    match what {
        EventKind::Resumed => "a client resumed its stream".into(),
        EventKind::Placed {
            choice,
            agent,
            worker,
            why,
        } => {
            format!("answer {choice} placed on {worker} of agent {agent}: {why}")
        }
        EventKind::Attached {
            choice,
            agent,
            worker,
        } => {
            format!("answer {choice} continued from {worker} on agent {agent}, which had kept it")
        }
        EventKind::Waited {
            class,
            ahead,
            waited_ms,
        } => {
            format!("waited {waited_ms} ms in the queue, class {class}, behind {ahead} others")
        }
        EventKind::FirstToken => "first token".into(),
        EventKind::Lost {
            choice,
            worker,
            reason,
        } => {
            format!("answer {choice} lost {worker} and moves to another worker: {reason}")
        }
        EventKind::Refused { code, reason } => format!("refused ({code}): {reason}"),
        EventKind::Ended { outcome, tokens } => format!("{outcome} after {tokens} tokens"),
    }
}

pub async fn turns(command: Turns, common: &Common) -> anyhow::Result<()> {
    let Turns::List {
        limit,
        open,
        selection,
        min_duration,
    } = command;
    let mut path = format!(
        "/v1/turns?limit={limit}&open={open}{}",
        selection.parameters()
    );
    path.extend(min_duration.map(|ms| format!("&min_duration_ms={ms}")));
    let turns: view::Turns = common.admin().get(&common.listing(&path)).await?;
    if let Some(ms) = turns.searched_since_ms {
        let time = view::calendar::format_time(ms + 999);
        eprintln!("warning: the search ran out of time; for older requests, add --until {time}");
    } else if turns.turns.is_empty() {
        selection.warn_of_no_match(common).await;
    }
    show::print(common.json, &turns, |turns| {
        let rows: Vec<Vec<String>> = turns
            .turns
            .iter()
            .map(|t| {
                vec![
                    t.turn.to_string(),
                    show::time(t.arrived_ms),
                    t.deployment.to_string(),
                    t.key.to_string(),
                    t.site.to_string(),
                    t.node.to_string(),
                    t.outcome.clone(),
                    tokens_in(t),
                    t.completion_tokens.to_string(),
                    show::or_dash(t.waited_ms),
                    show::or_dash(t.duration_ms),
                    t.project.to_string(),
                ]
            })
            .collect();
        let headers = [
            "TURN",
            "ARRIVED (UTC)",
            "DEPLOYMENT",
            "KEY",
            "SITE",
            "NODE",
            "OUTCOME",
            "IN",
            "OUT",
            "WAITED",
            "MS",
            "PROJECT",
        ];
        show::table(&headers, &rows)
    })
}
