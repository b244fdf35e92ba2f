//! Builds what answers applications: inference, the services above it, and the HTTP server.

use std::sync::Arc;

use izar_cluster::gauges;
use izar_cluster::metrics::Metrics;
use izar_cluster::problems::Problems;
use izar_cluster::traces::Traces;
use izar_config::Config;
use izar_gateway::Gateway;
use izar_gateway::access::Access;
use izar_inference::Inference;
use izar_inference::cache::Cache;
use izar_inference::provisional::Provisional;
use izar_services::knowledge::Knowledge;

use super::background::Background;
use super::cluster::Cluster;
use super::fitness::Fitness;
use super::member::Member;

/// The parts that requests pass through.
pub struct Requests {
    pub metrics: Arc<Metrics>,
    pub inference: Inference,
    pub knowledge: Knowledge,
}

impl Requests {
    pub fn start(
        config: &Config,
        member: &Member,
        cluster: &Cluster,
        background: &Background,
        problems: &Problems,
    ) -> anyhow::Result<Self> {
        let raft = &member.raft;
        let provisional = Provisional::open(&config.data_dir)?;
        background.vital(
            "provisional",
            provisional.clone().run(
                raft.clone(),
                cluster.audit.fullness(),
                background.end.clone(),
            ),
        );
        let cache = Cache::new(&config.cache)?;
        background.restarting(
            "cache",
            (cache.clone(), background.end.clone()),
            |(cache, end)| cache.run(end),
        );

        let metrics = Arc::new(Metrics::default());
        gauges::measure(&metrics, &raft, &cluster.agents);
        let parts = izar_inference::Parts {
            raft: raft.clone(),
            sites: cluster.sites.clone(),
            agents: cluster.agents.clone(),
            catalog: cluster.catalog.clone(),
            objects: cluster.objects.clone(),
            cache,
            audit: cluster.audit.clone(),
            metrics: metrics.clone(),
            pepper: member.keys.pepper.clone(),
            keyring: cluster.keyring.clone(),
            provisional,
        };
        let inference = Inference::new(parts, config.limits.clone());
        let fitness = Fitness::new(inference.clone(), member.keys.names(), problems);
        background.restarting("fitness", fitness, Fitness::run);

        let storage_folder = raft
            .state()
            .read(|state| member.options.storage_folder(state));
        let knowledge = Knowledge::new(inference.clone(), &config.data_dir, &storage_folder);
        Ok(Self {
            metrics,
            inference,
            knowledge,
        })
    }

    pub fn server(
        &self,
        config: &Config,
        member: &Member,
        traces: &Traces,
    ) -> anyhow::Result<izar_api::Server> {
        Ok(izar_api::Server {
            gateway: Gateway::new(
                self.inference.clone(),
                self.knowledge.clone(),
                member.keys.master.clone(),
                izar_api::DIALECTS,
            ),
            access: Access::new(
                &config.api.allowed_origins,
                &config.console.controllers,
                config.api.metrics_token_sha256,
            )?,
            traces: traces.clone(),
        })
    }
}
