//! Starts what keeps this controller's model files complete, and removes those that nothing uses.

use izar_cluster::catalog::{self, Catalog};
use izar_config::Config;
use izar_node::{Member, Node};

pub fn start_catalog(config: &Config, node: &Node) -> Catalog {
    let Member {
        raft,
        models,
        endpoint,
        ..
    } = &node.member;
    let group = raft.clone();
    let catalog = Catalog::start(
        raft.config(),
        models.clone(),
        endpoint.clone(),
        move || group.others(),
        config.partner.as_ref().map(|_| node.cluster.sites.clone()),
        &node.background.tasks,
        node.background.end.clone(),
    );
    node.background.restarting(
        "model-sweep",
        (raft.clone(), models.clone()),
        |(raft, models)| catalog::sweep::run(raft, models),
    );
    catalog
}
