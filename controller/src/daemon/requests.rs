//! Builds the components that answer applications: inference, the services above it, and the HTTP server.

use std::sync::Arc;

use izar_admin_types::alerts::ExternalServiceKind;
use izar_cluster::catalog::ModelCatalog;
use izar_cluster::gauges;
use izar_cluster::metrics::ControllerMetrics;
use izar_cluster::traces::RequestTracer;
use izar_config::Config;
use izar_gateway::Gateway;
use izar_gateway::access::HttpAccessRules;
use izar_inference::InferenceHandles;
use izar_inference::cache::AnswerCache;
use izar_inference::guards::GuardServiceRegistry;
use izar_inference::provisional::NoQuorumTurnLog;
use izar_node::{ClusterServices, ControllerNode, LocalRaftMember};
use izar_services::background::BackgroundRequestService;
use izar_services::batches::BatchService;
use izar_services::file_tags::FileLookupTagIndexer;
use izar_services::knowledge::KnowledgeService;
use izar_services::speech::Transcriber;
use izar_services::tuning::TuningService;

use super::models;
use super::readiness::ReadinessChecker;

/// The components that requests pass through.
pub struct RequestPathServices {
    pub catalog: ModelCatalog,
    pub metrics: Arc<ControllerMetrics>,
    pub handles: InferenceHandles,
    pub tags: Arc<FileLookupTagIndexer>,
    pub knowledge_service: KnowledgeService,
    pub tuning: Arc<TuningService>,
    pub background_service: Arc<BackgroundRequestService>,
    pub batches: Arc<BatchService>,
    pub gateway: Gateway,
    transcriber: Arc<Transcriber>,
}

impl RequestPathServices {
    pub fn start(config: &Config, node: &ControllerNode) -> anyhow::Result<Self> {
        let ControllerNode {
            member,
            cluster,
            background,
            problems,
            ..
        } = node;
        let catalog = models::start_catalog(config, node);
        let raft = &member.raft;
        let provisional_log = NoQuorumTurnLog::open(&config.data_dir)?;
        background.spawn_vital(
            "provisional",
            provisional_log.clone().run(
                raft.clone(),
                cluster.audit.subscribe_is_full(),
                background.shutdown_token.clone(),
            ),
        );
        let answer_cache = AnswerCache::new(&config.cache)?;
        background.spawn_restarting(
            "cache",
            (answer_cache.clone(), background.shutdown_token.clone()),
            |(answer_cache, end)| answer_cache.run(end),
        );
        let watched_cache = answer_cache.clone();
        problems.add_outage_source(ExternalServiceKind::Redis, move || {
            watched_cache
                .redis_problem()
                .map(|cause| ("cache".to_owned(), cause))
        });

        let metrics = Arc::new(ControllerMetrics::default());
        gauges::register_metrics(&metrics, raft, &cluster.agents);
        let deps = izar_inference::InferenceDeps {
            raft: raft.clone(),
            partner_link: cluster.partner_link.clone(),
            agents: cluster.agents.clone(),
            catalog: catalog.clone(),
            objects: cluster.objects.clone(),
            hosted_models: start_hosted(config, node)?,
            answer_cache,
            guards: izar_cluster::guards::build_clients(&config.guards)?,
            audit: cluster.audit.clone(),
            metrics: metrics.clone(),
            pepper: member.keys.pepper.clone(),
            keyring: cluster.keyring.clone(),
            provisional_log,
        };
        let handles = InferenceHandles::new(deps, config.limits.clone());
        let readiness = ReadinessChecker::new(
            raft.clone(),
            handles.keys.clone(),
            handles.health.clone(),
            member.keys.fingerprints(),
            node.leadership_transfer.clone(),
            problems,
        );
        background.spawn_restarting("fitness", readiness, ReadinessChecker::run);
        let guards = handles.guards.clone();
        background.spawn_restarting("guards", guards.clone(), GuardServiceRegistry::run_probes);
        problems.add_outage_source(ExternalServiceKind::Guard, move || guards.outages());
        Ok(Self::with_services(
            config, member, cluster, catalog, handles, metrics,
        ))
    }

    fn with_services(
        config: &Config,
        member: &LocalRaftMember,
        cluster: &ClusterServices,
        catalog: ModelCatalog,
        handles: InferenceHandles,
        metrics: Arc<ControllerMetrics>,
    ) -> Self {
        let raft = &member.raft;
        let storage_folder = raft
            .state()
            .read(|state| member.options.storage_folder(state));
        let knowledge_service = KnowledgeService::new(
            &handles,
            raft.clone(),
            cluster.keyring.clone(),
            &config.data_dir,
            &storage_folder,
        );
        let background_service = BackgroundRequestService::new(&handles, raft.clone());
        let parts = izar_gateway::GatewayDeps {
            knowledge_service: knowledge_service.clone(),
            background_service: background_service.clone(),
            user_header: config.audit.user_header.clone(),
            audit: cluster.audit.clone(),
            metrics: metrics.clone(),
            pepper: member.keys.pepper.clone(),
            master_key: member.keys.master_key.clone(),
            dialects: izar_api::DIALECTS,
        };
        let gateway = Gateway::new(&handles, parts);
        Self {
            tags: FileLookupTagIndexer::new(&handles, raft.clone(), cluster.audit.clone()),
            tuning: TuningService::new(&handles, raft.clone()),
            transcriber: Transcriber::new(&handles),
            batches: BatchService::new(&handles, raft.clone(), izar_api::batch_endpoints(&gateway)),
            catalog,
            metrics,
            handles,
            knowledge_service,
            background_service,
            gateway,
        }
    }

    pub fn build_server(
        &self,
        config: &Config,
        traces: &RequestTracer,
    ) -> anyhow::Result<izar_api::ApiServer> {
        let server_deps = izar_api::ApiServerDeps {
            access: HttpAccessRules::new(
                &config.api.allowed_origins,
                &config.console.controllers,
                config.api.metrics_token_sha256,
            )?,
            proxies: config.api.trusted_proxies.clone(),
            traces: traces.clone(),
            admin_document: izar_admin::control::openapi_document,
            gateway: self.gateway.clone(),
            metrics: self.metrics.clone(),
            tags: self.tags.clone(),
            knowledge_service: self.knowledge_service.clone(),
            tuning: self.tuning.clone(),
            transcriber: self.transcriber.clone(),
            batches: self.batches.clone(),
        };
        Ok(izar_api::ApiServer::new(&self.handles, server_deps))
    }
}

/// Reads the providers' settings, and starts their probes.
fn start_hosted(
    config: &Config,
    node: &ControllerNode,
) -> anyhow::Result<izar_hosted::HostedModelRegistry> {
    let hosted = izar_hosted::HostedModelRegistry::new(&config.providers)?;
    for model in hosted.iter() {
        if let Some(seconds) = model.settings.probe_interval_s {
            let interval = std::time::Duration::from_secs(seconds.into());
            node.background.spawn_restarting(
                "provider-probe",
                model.clone(),
                move |model| async move { model.run_probes(interval).await },
            );
        }
    }
    let watched = hosted.clone();
    node.problems.add_outage_source(
        izar_admin_types::alerts::ExternalServiceKind::Provider,
        move || watched.failing_providers(),
    );
    Ok(hosted)
}
