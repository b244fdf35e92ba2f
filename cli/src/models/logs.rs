//! `izar models logs`: what workers have written last.

use izar_admin_types::logs::{Logs, WorkerLog};
use izar_client::admin::escape;

use crate::{Common, printable, show};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Name of a deployment, or of one of its workers
    name: String,
    /// Lines for each worker, at most 200
    #[arg(long, short = 'n', default_value_t = 50)]
    lines: u32,
}

pub async fn run(Options { name, lines }: Options, common: &Common) -> anyhow::Result<()> {
    let path = format!("/v1/deployments/{}/logs?lines={lines}", escape(&name));
    let logs: Logs = common.admin().get(&path).await?;
    show::print(common.json, &logs, |logs| {
        logs.workers.iter().map(human).collect()
    })
}

fn human(log: &WorkerLog) -> String {
    let mut text = format!("{} on {}\n", log.worker, log.agent);
    for line in log.lines.iter().chain(&log.error) {
        text += &format!("  {}\n", printable::line(line));
    }
    text
}
