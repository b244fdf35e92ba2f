//! Starts the catalog, which keeps this controller's model files complete, and the sweep that removes unused ones.

use izar_cluster::catalog::{self, ModelCatalog};
use izar_config::Config;
use izar_node::{ControllerNode, LocalRaftMember};

pub fn start_catalog(config: &Config, node: &ControllerNode) -> ModelCatalog {
    let LocalRaftMember {
        raft,
        models,
        endpoint,
        ..
    } = &node.member;
    let group = raft.clone();
    let catalog = ModelCatalog::start(
        raft.config(),
        models.clone(),
        endpoint.clone(),
        move || group.peer_addresses(),
        config
            .partner
            .as_ref()
            .map(|_| node.cluster.partner_link.clone()),
        &node.background.tasks,
        node.background.shutdown_token.clone(),
    );
    node.background.spawn_restarting(
        "model-sweep",
        (raft.clone(), models.clone()),
        |(raft, models)| catalog::sweep::run(raft, models),
    );
    catalog
}
