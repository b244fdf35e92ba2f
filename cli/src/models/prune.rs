//! `izar models prune`: frees the disks of model files that nothing uses.

use std::time::Duration;

use izar_admin_types::Pruned;

use crate::{Common, show};

/// The controller waits for its agents, and deleting a large copy takes time too.
const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn run(common: &Common) -> anyhow::Result<()> {
    let admin = common.admin();
    let order = serde_json::json!({});
    let pruned: Pruned = admin.post_within("/v1/prune", &order, TIMEOUT).await?;
    show::print(common.json, &pruned, human)
}

fn human(pruned: &Pruned) -> String {
    let own = show::bytes(pruned.controller_bytes);
    let busy = if pruned.importing {
        "; it deletes nothing during an import"
    } else {
        ""
    };
    let mut text = format!("this controller: freed {own}{busy}\n");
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
