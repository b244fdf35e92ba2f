//! `izar models logs`: the last lines of workers' logs.

use izar_admin_types::logs::{WorkerLog, WorkerLogList};
use izar_client::admin::percent_encode;

use crate::{GlobalArgs, printable, show};

#[derive(Debug, clap::Args)]
pub struct WorkerLogsArgs {
    /// Name of a deployment, or of one of its workers
    name: String,
    /// Lines for each worker, at most 200
    #[arg(long, short = 'n', default_value_t = 50)]
    lines: u32,
}

pub async fn run(
    WorkerLogsArgs { name, lines }: WorkerLogsArgs,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let path = format!(
        "/v1/deployments/{}/logs?lines={lines}",
        percent_encode(&name)
    );
    let logs: WorkerLogList = globals.admin().get(&path).await?;
    show::print(globals.json, &logs, |logs| {
        logs.workers.iter().map(format_log).collect()
    })
}

fn format_log(log: &WorkerLog) -> String {
    let mut text = format!("{} on {}\n", log.worker, log.agent);
    for line in log.lines.iter().chain(&log.error) {
        text += &format!("  {}\n", printable::line(line));
    }
    text
}
