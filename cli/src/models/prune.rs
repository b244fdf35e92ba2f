//! `izar models prune`: frees the disks of model files that nothing uses.

use std::time::Duration;

use anyhow::ensure;
use izar_admin_types::ModelPruneResult;

use crate::{GlobalArgs, show};

/// The controller waits for its agents, and deleting a large copy takes time too.
const MODEL_PRUNE_TIMEOUT: Duration = Duration::from_secs(120);

pub async fn run(globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let request = serde_json::json!({});
    let pruned: ModelPruneResult = admin
        .post_with_timeout("/v1/prune", &request, MODEL_PRUNE_TIMEOUT)
        .await?;
    show::print(globals.json, &pruned, format_prune_result)?;
    ensure!(
        !pruned.importing && pruned.agents.iter().all(|agent| agent.problem.is_none()),
        "not every server was pruned; run this command again later"
    );
    Ok(())
}

fn format_prune_result(pruned: &ModelPruneResult) -> String {
    let controller_freed = show::bytes(pruned.controller_bytes);
    let import_note = if pruned.importing {
        "; it deletes nothing during an import"
    } else {
        ""
    };
    let mut text = format!("this controller: freed {controller_freed}{import_note}\n");
    for agent in &pruned.agents {
        let problem = agent.problem.as_ref();
        let problem = problem.map_or(String::new(), |problem| format!("; {problem}"));
        let freed = show::bytes(agent.freed_bytes);
        text += &format!("agent {}: freed {freed}{problem}\n", agent.agent);
    }
    for revision in &pruned.undeployed {
        let revision = &revision.to_string()[..12];
        text +=
            &format!("not deployed, but kept on the controllers: izar models remove {revision}\n");
    }
    text
}
