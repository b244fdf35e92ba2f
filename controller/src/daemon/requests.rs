//! Builds what answers applications: inference, the services above it, and the HTTP server.

use std::sync::Arc;

use izar_admin_types::alerts::Neighbour;
use izar_cluster::catalog::Catalog;
use izar_cluster::gauges;
use izar_cluster::metrics::Metrics;
use izar_cluster::traces::Traces;
use izar_config::Config;
use izar_gateway::Gateway;
use izar_gateway::access::Access;
use izar_inference::Handles;
use izar_inference::cache::Cache;
use izar_inference::guards::Guards;
use izar_inference::provisional::Provisional;
use izar_node::{Cluster, Member, Node};
use izar_services::background::Backgrounds;
use izar_services::batches::Batches;
use izar_services::file_tags::FileTags;
use izar_services::knowledge::Knowledge;
use izar_services::speech::Transcriber;
use izar_services::tuning::Tuning;

use super::fitness::Fitness;
use super::models;

/// The parts that requests pass through.
pub struct Requests {
    pub catalog: Catalog,
    pub metrics: Arc<Metrics>,
    pub handles: Handles,
    pub tags: Arc<FileTags>,
    pub knowledge: Knowledge,
    pub tuning: Arc<Tuning>,
    pub backgrounds: Arc<Backgrounds>,
    pub batches: Arc<Batches>,
    pub gateway: Gateway,
    transcriber: Arc<Transcriber>,
}

impl Requests {
    pub fn start(config: &Config, node: &Node) -> anyhow::Result<Self> {
        let Node {
            member,
            cluster,
            background,
            problems,
            ..
        } = node;
        let catalog = models::start_catalog(config, node);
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
        let watched_cache = cache.clone();
        problems.watch_neighbours(Neighbour::Redis, move || {
            watched_cache
                .redis_problem()
                .map(|cause| ("cache".to_owned(), cause))
        });

        let metrics = Arc::new(Metrics::default());
        gauges::measure(&metrics, raft, &cluster.agents);
        let parts = izar_inference::Parts {
            raft: raft.clone(),
            sites: cluster.sites.clone(),
            agents: cluster.agents.clone(),
            catalog: catalog.clone(),
            objects: cluster.objects.clone(),
            hosted: start_hosted(config, node)?,
            cache,
            guards: izar_cluster::guards::services(&config.guards)?,
            audit: cluster.audit.clone(),
            metrics: metrics.clone(),
            pepper: member.keys.pepper.clone(),
            keyring: cluster.keyring.clone(),
            provisional,
        };
        let handles = Handles::new(parts, config.limits.clone());
        let fitness = Fitness::new(
            raft.clone(),
            handles.keys.clone(),
            handles.health.clone(),
            member.keys.names(),
            node.succession.clone(),
            problems,
        );
        background.restarting("fitness", fitness, Fitness::run);
        let guards = handles.guards.clone();
        background.restarting("guards", guards.clone(), Guards::watch);
        problems.watch_neighbours(Neighbour::Guard, move || guards.outages());
        Ok(Self::with_services(
            config, member, cluster, catalog, handles, metrics,
        ))
    }

    fn with_services(
        config: &Config,
        member: &Member,
        cluster: &Cluster,
        catalog: Catalog,
        handles: Handles,
        metrics: Arc<Metrics>,
    ) -> Self {
        let raft = &member.raft;
        let storage_folder = raft
            .state()
            .read(|state| member.options.storage_folder(state));
        let knowledge = Knowledge::new(
            &handles,
            raft.clone(),
            cluster.keyring.clone(),
            &config.data_dir,
            &storage_folder,
        );
        let backgrounds = Backgrounds::new(&handles, raft.clone());
        let parts = izar_gateway::Parts {
            knowledge: knowledge.clone(),
            backgrounds: backgrounds.clone(),
            user_header: config.audit.user_header.clone(),
            audit: cluster.audit.clone(),
            metrics: metrics.clone(),
            pepper: member.keys.pepper.clone(),
            master_key: member.keys.master.clone(),
            dialects: izar_api::DIALECTS,
        };
        let gateway = Gateway::new(&handles, parts);
        Self {
            tags: FileTags::new(&handles, raft.clone(), cluster.audit.clone()),
            tuning: Tuning::new(&handles, raft.clone()),
            transcriber: Transcriber::new(&handles, cluster.agents.clone()),
            batches: Batches::new(&handles, raft.clone(), izar_api::batch_endpoints(&gateway)),
            catalog,
            metrics,
            handles,
            knowledge,
            backgrounds,
            gateway,
        }
    }

    pub fn server(&self, config: &Config, traces: &Traces) -> anyhow::Result<izar_api::Server> {
        let parts = izar_api::Parts {
            access: Access::new(
                &config.api.allowed_origins,
                &config.console.controllers,
                config.api.metrics_token_sha256,
            )?,
            proxies: config.api.trusted_proxies.clone(),
            traces: traces.clone(),
            admin_document: izar_admin::control::document,
            gateway: self.gateway.clone(),
            metrics: self.metrics.clone(),
            tags: self.tags.clone(),
            knowledge: self.knowledge.clone(),
            tuning: self.tuning.clone(),
            transcriber: self.transcriber.clone(),
            batches: self.batches.clone(),
        };
        Ok(izar_api::Server::new(&self.handles, parts))
    }
}

/// Reads the providers' settings, and starts their probes.
fn start_hosted(config: &Config, node: &Node) -> anyhow::Result<izar_hosted::Models> {
    let hosted = izar_hosted::Models::new(&config.providers)?;
    for model in hosted.iter() {
        if let Some(seconds) = model.settings.probe_interval_s {
            let interval = std::time::Duration::from_secs(seconds.into());
            node.background
                .restarting("provider-probe", model.clone(), move |model| async move {
                    model.watch(interval).await
                });
        }
    }
    let watched = hosted.clone();
    node.problems
        .watch_neighbours(izar_admin_types::alerts::Neighbour::Provider, move || {
            watched.failing()
        });
    Ok(hosted)
}
