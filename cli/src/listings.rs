//! `izar agents`, `izar requests`, `izar turns` and `izar explain`: agents, running requests, and
//! the record of requests.

mod drain;

use clap::Subcommand;
use izar_admin_types::audit::RequestRoutingFacts;
use izar_admin_types::trace::TraceEventKind;
use izar_admin_types::{
    AgentDetail, AgentList, ReplicaState, RunningTurnList, Standing, TurnExplanation, TurnList,
    TurnStage, TurnView, agent_state, calendar,
};
use izar_client::admin::{AdminClient, percent_encode};
use izar_common::clock::wall_ms;
use serde_json::{Value, json};

use crate::filters::describe_hits;
use crate::history::RequestFilterArgs;
use crate::{GlobalArgs, duration, show};

#[derive(Debug, Subcommand)]
pub enum AgentsCommand {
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
    Remove {
        /// Name of the agent
        agent: String,
    },
    /// Cordon an agent and move its workers and running answers to other agents
    Drain(drain::DrainAgentArgs),
}

#[derive(Debug, Subcommand)]
pub enum RunningRequestsCommand {
    /// List the requests running on this controller
    List,
}

#[derive(Debug, Subcommand)]
pub enum TurnsCommand {
    /// List recorded requests (turns), newest first
    List {
        /// Maximum number of turns to list
        #[arg(long, default_value_t = 50)]
        limit: usize,
        /// List only turns that are still open
        #[arg(long)]
        open: bool,
        #[command(flatten)]
        filter: RequestFilterArgs,
        /// Only requests that took at least this long, such as 500ms or 10s
        #[arg(long, value_name = "DURATION", value_parser = duration::parse_milliseconds)]
        min_duration: Option<u64>,
    },
}

pub async fn run_agents(command: AgentsCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    let (agent, cordon_state, outcome) = match command {
        AgentsCommand::List => {
            let agents: AgentList = globals.admin().get("/v1/agents").await?;
            return show::print(globals.json, &agents, format_agents);
        }
        AgentsCommand::Remove { agent } => {
            let response: Value = globals
                .admin()
                .delete(&format!("/v1/agents/{}", percent_encode(&agent)))
                .await?;
            return show::print(globals.json, &response, |_| {
                format!("agent {agent} is removed from this controller's list\n")
            });
        }
        AgentsCommand::Cordon { agent } => (agent, Some(Standing::Cordoned), "is cordoned"),
        AgentsCommand::Uncordon { agent } => (agent, None, "is back in normal service"),
        AgentsCommand::Drain(args) => return drain::run(args, globals).await,
    };
    let detail = set_cordon_state(&agent, cordon_state, &globals.admin()).await?;
    show::print(globals.json, &detail, |_| {
        format!("agent {agent} {outcome}\n")
    })
}

pub async fn set_cordon_state(
    agent: &str,
    cordon_state: Option<Standing>,
    admin: &AdminClient,
) -> anyhow::Result<AgentDetail> {
    let path = format!("/v1/agents/{}/standing", percent_encode(agent));
    admin.put(&path, &json!({ "standing": cordon_state })).await
}

fn format_agents(agents: &AgentList) -> String {
    let now = wall_ms();
    let mut rows = Vec::new();
    for agent in &agents.agents {
        let last_seen = format!(
            "last report {} ago",
            show::duration(now.saturating_sub(agent.last_report_ms))
        );
        rows.push(vec![
            agent.agent.to_string(),
            agent_state(agent.connected, agent.standing, agent.repair.as_ref()).to_owned(),
            show::or_dash(agent.pid),
            agent.jobs.to_string(),
            match (agent.cores, agent.memory_bytes) {
                (Some(cores), Some(memory)) => {
                    let gpus = agent
                        .gpus
                        .filter(|gpus| *gpus > 0)
                        .map_or(String::new(), |gpus| format!("{gpus} GPUs, "));
                    let labels: String = agent
                        .labels
                        .iter()
                        .map(|(key, value)| format!("{key}={value}, "))
                        .collect();
                    format!(
                        "{cores} cores, {}, {gpus}{labels}{last_seen}",
                        show::bytes(memory)
                    )
                }
                _ => last_seen,
            },
        ]);
        for worker in &agent.workers {
            let state = ReplicaState::from(worker.state).to_string();
            let restarts = match worker.restarts {
                0 => String::new(),
                1 => " (1 restart)".to_owned(),
                count => format!(" ({count} restarts)"),
            };
            let jobs = format!("{} + {} waiting", worker.load.running, worker.load.waiting);
            rows.push(vec![
                format!("  {}", worker.worker),
                state + &restarts,
                show::or_dash(worker.pid),
                jobs,
                worker.detail.clone(),
            ]);
        }
    }
    show::table(&["AGENT / WORKER", "STATE", "PID", "JOBS", "DETAIL"], &rows)
}

pub async fn run_requests(
    command: RunningRequestsCommand,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let RunningRequestsCommand::List = command;
    let requests: RunningTurnList = globals.admin().get("/v1/requests").await?;
    show::print(globals.json, &requests, |requests| {
        let now = wall_ms();
        let rows: Vec<Vec<String>> = requests
            .requests
            .iter()
            .map(|request| {
                vec![
                    request.turn.to_string(),
                    request.deployment.to_string(),
                    request.key.to_string(),
                    show::or_dash(
                        request
                            .worker
                            .as_ref()
                            .zip(request.agent.as_ref())
                            .map(|(worker, agent)| format!("{worker} on {agent}")),
                    ),
                    stage_name(request.state).to_owned(),
                    request.prompt_tokens.to_string(),
                    request.tokens.to_string(),
                    request.moves.to_string(),
                    show::duration(now.saturating_sub(request.started_ms)),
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

fn stage_name(stage: TurnStage) -> &'static str {
    match stage {
        TurnStage::Opening => "opening",
        TurnStage::Waiting => "waiting",
        TurnStage::Answering => "answering",
        TurnStage::Closing => "closing",
        TurnStage::Queued => "queued",
    }
}

/// `izar explain`: what happened to one request, from every controller that was involved.
pub async fn explain(request: &str, globals: &GlobalArgs) -> anyhow::Result<()> {
    let explanation: TurnExplanation = globals
        .admin()
        .get(&format!("/v1/requests/{}", percent_encode(request)))
        .await?;
    show::print(globals.json, &explanation, format_explanation)
}

/// Formats the size of a prompt. For a hosted model it may be an upper bound, because only that model can count its
/// tokens.
pub fn format_prompt_tokens(turn: &TurnView) -> String {
    if turn.is_reservation {
        format!("at most {}", turn.prompt_tokens)
    } else {
        turn.prompt_tokens.to_string()
    }
}

pub fn format_explanation(explanation: &TurnExplanation) -> String {
    let mut lines = vec![format!("request {}", explanation.turn)];
    match &explanation.record {
        None => lines
            .push("  no record: the request was refused before it was recorded, or the record has expired".into()),
        Some(turn) => {
            let reason = turn
                .reason
                .as_ref()
                .map_or(String::new(), |reason| format!(": {reason}"));
            let numerics_note = if turn.inexact {
                ", partly with another numerics id"
            } else {
                ""
            };
            let timing = match (turn.duration_ms, turn.waited_ms) {
                (Some(total), Some(waited)) => {
                    format!(", {total} ms from arrival to end, {waited} of them waiting")
                }
                _ => String::new(),
            };
            lines.push(format!(
                "  record: {} by key {} of project {}, {} tokens in, {} out, {}{reason}{numerics_note}{timing}",
                turn.deployment, turn.key, turn.project, format_prompt_tokens(turn), turn.completion_tokens, turn.outcome
            ));
            let facts = RequestRoutingFacts::from_parameters(&turn.details.parameters);
            if let Some(version) = &turn.details.filter {
                let prompt = describe_hits(&turn.details.hits);
                let answer = describe_hits(&turn.answer_hits);
                lines.push(format!("  word list {}: found {prompt} in the prompt, and {answer} in the answer", show::short_hash(version)));
            } else if facts.guard.is_some() {
                let prompt = describe_hits(&turn.details.hits);
                let answer = describe_hits(&turn.answer_hits);
                lines.push(format!("  guard: found {prompt} in the prompt, and {answer} in the answer"));
            }
            lines.extend(facts.route.map(|route| format!("  chosen by route {route}")));
            lines.extend(facts.sent_to.map(|host| format!("  hosted at {host}")));
            if turn.details.cached {
                lines.push("  answered from the cache".to_owned());
            }
        }
    }
    for story in &explanation.stories {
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
                .map(|event| format!("    {:>8} ms  {}", event.at_ms, format_event(&event.what))),
        );
        if trace.more > 0 {
            lines.push(format!("    and {} more events", trace.more));
        }
        if let Some(drafted) = trace.drafted {
            let accepted = drafted.accepted;
            let rejected = drafted.rejected;
            lines.push(format!(
                "    draft tokens: {accepted} accepted, {rejected} rejected"
            ));
        }
        if !trace.omitted.is_empty() {
            lines.push(format!("    omitted: {}", trace.omitted.join(", ")));
        }
    }
    if !explanation.unreachable.is_empty() {
        let nodes: Vec<&str> = explanation
            .unreachable
            .iter()
            .map(|node| node.as_str())
            .collect();
        lines.push(format!("  could not be reached: {}", nodes.join(", ")));
    }
    if let Some(site) = &explanation.unreachable_site {
        lines.push(format!("  could not be reached: site {site}"));
    }
    lines
        .iter()
        .map(|line| crate::printable::line(line) + "\n")
        .collect()
}

fn format_event(kind: &TraceEventKind) -> String {
    match kind {
        TraceEventKind::Resumed => "a client resumed its stream".into(),
        TraceEventKind::Placed {
            choice,
            agent,
            worker,
            why,
        } => {
            format!("answer {choice} placed on {worker} of agent {agent}: {why}")
        }
        TraceEventKind::Attached {
            choice,
            agent,
            worker,
        } => {
            format!("answer {choice} continued from {worker} on agent {agent}, which had kept it")
        }
        TraceEventKind::Waited {
            class,
            ahead,
            waited_ms,
        } => {
            format!("waited {waited_ms} ms in the queue, class {class}, behind {ahead} others")
        }
        TraceEventKind::FirstToken => "first token".into(),
        TraceEventKind::Lost {
            choice,
            worker,
            reason,
        } => {
            format!("answer {choice} lost {worker} and moves to another worker: {reason}")
        }
        TraceEventKind::Refused { code, reason } => format!("refused ({code}): {reason}"),
        TraceEventKind::Ended { outcome, tokens } => format!("{outcome} after {tokens} tokens"),
    }
}

pub async fn run_turns(command: TurnsCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    let TurnsCommand::List {
        limit,
        open,
        filter,
        min_duration,
    } = command;
    filter.check_period()?;
    let mut path = format!(
        "/v1/turns?limit={limit}&open={open}{}",
        filter.query_parameters()
    );
    path.extend(min_duration.map(|ms| format!("&min_duration_ms={ms}")));
    let turns: TurnList = globals.get_listing(&path).await?;
    if let Some(ms) = turns.searched_since_ms {
        let time = calendar::format_time(ms + 999);
        eprintln!("warning: the search ran out of time; for older requests, add --until {time}");
    } else if turns.turns.is_empty() {
        filter.check_names(globals).await?;
    }
    if turns.truncated && !globals.json {
        crate::period::note_truncated_list(turns.turns.len());
    }
    show::print(globals.json, &turns, |turns| {
        let rows: Vec<Vec<String>> = turns
            .turns
            .iter()
            .map(|turn| {
                vec![
                    turn.turn.to_string(),
                    show::time(turn.arrived_ms),
                    turn.deployment.to_string(),
                    turn.key.to_string(),
                    turn.site.to_string(),
                    turn.node.to_string(),
                    turn.outcome.clone(),
                    format_prompt_tokens(turn),
                    turn.completion_tokens.to_string(),
                    show::or_dash(turn.waited_ms),
                    show::or_dash(turn.duration_ms),
                    turn.project.to_string(),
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
