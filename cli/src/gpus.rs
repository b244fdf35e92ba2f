//! `izar gpus`: the state of every GPU, and the command that returns one to service.

use clap::{Args, Subcommand};
use izar_admin_types::gpus::{GpuHealthRecord, GpuListing, ReleasedGpu};
use izar_common::clock::wall_ms;
use izar_common::health::gpu::{RequiredGpuRepair, UnhealthyGpuPolicy};
use serde_json::json;

use crate::{GlobalArgs, show};

#[derive(Debug, Args)]
pub struct GpusArgs {
    #[command(subcommand)]
    command: Option<GpusCommand>,
}

#[derive(Debug, Subcommand)]
enum GpusCommand {
    /// List all GPUs with their state and the reason for it (the default)
    List,
    /// Return a cordoned or quarantined GPU to service, on probation
    Release {
        /// Agent that has the GPU
        agent: String,
        /// Index of the GPU on that agent, or its UUID
        gpu: String,
        /// What was done about the problem, for the audit trail
        #[arg(long)]
        reason: String,
    },
}

pub async fn run(args: GpusArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    match args.command {
        None | Some(GpusCommand::List) => {
            let gpus: GpuListing = globals.admin().get("/v1/gpus").await?;
            show::print(globals.json, &gpus, format_listing)
        }
        Some(GpusCommand::Release { agent, gpu, reason }) => {
            let request = json!({ "agent": agent, "gpu": gpu, "reason": reason });
            let released: ReleasedGpu = globals.admin().post("/v1/gpus/release", &request).await?;
            show::print(globals.json, &released, |released| {
                let was = if released.quarantined {
                    "quarantined"
                } else {
                    "cordoned"
                };
                format!(
                    "GPU {} of agent {} was {was} ({}) and is on probation\n",
                    released.gpu, released.agent, released.was
                )
            })
        }
    }
}

fn format_listing(gpus: &GpuListing) -> String {
    let now = wall_ms();
    let number = |value: Option<u32>, unit: &str| {
        value.map_or("-".to_owned(), |value| format!("{value}{unit}"))
    };
    let rows: Vec<Vec<String>> = gpus
        .gpus
        .iter()
        .map(|gpu| {
            let view = &gpu.view;
            let memory = match (view.memory_used_bytes, view.memory_bytes) {
                (Some(used), Some(total)) => {
                    format!("{} of {}", show::bytes(used), show::bytes(total))
                }
                _ => "-".to_owned(),
            };
            let repair = if view.repair == RequiredGpuRepair::None {
                String::new()
            } else {
                format!(" -> {}", view.repair)
            };
            vec![
                gpu.agent.to_string(),
                view.index.to_string(),
                view.name.clone(),
                view.state.to_string(),
                show::duration(now.saturating_sub(view.since_ms)),
                number(view.temperature_c, " °C"),
                number(view.utilization_percent, " %"),
                memory,
                format!("{}{repair}", view.reason),
            ]
        })
        .collect();
    let headers = [
        "AGENT", "GPU", "NAME", "STATE", "SINCE", "HEAT", "BUSY", "MEMORY", "WHY",
    ];
    let mut text = show::table(&headers, &rows);
    for server in &gpus.agents {
        let connection_note = if server.connected {
            ""
        } else {
            " (disconnected)"
        };
        if !server.fault.is_empty() {
            let consequence = if server.mode == UnhealthyGpuPolicy::Observe {
                "has a fault, but GPU problems are only observed"
            } else {
                "gets no work"
            };
            text += &format!(
                "agent {}{connection_note} {consequence}: {}\n",
                server.agent, server.fault
            );
        }
    }
    for repair in &gpus.repairs {
        let agent = &repair.agent;
        let id = repair.id;
        let action = repair.action;
        let count = repair.gpus.len();
        let ago = show::duration(now.saturating_sub(repair.ordered_ms));
        text += &format!(
            "agent {agent} has been repairing {count} of its GPUs for {ago}: {action} (order {id})\n"
        );
    }
    let is_absent =
        |record: &&GpuHealthRecord| !gpus.gpus.iter().any(|gpu| gpu.view.id == record.gpu);
    for record in gpus.remembered.iter().filter(is_absent) {
        if let Some(hold) = &record.hold {
            let state = if hold.quarantined {
                "quarantined"
            } else {
                "cordoned"
            };
            text += &format!(
                "GPU {} of agent {} is disconnected and {state}: {}\n",
                record.gpu, record.agent, hold.reason
            );
        }
    }
    text
}
