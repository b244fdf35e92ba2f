//! Starts what connects this controller to others: the KMS, the object store, the other site, the
//! audit trail's receivers, and the agents.

use std::sync::Arc;

use izar_admin_types::alerts::{ControllerAlarm, ExternalServiceKind};
use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::audit::AuditTrail;
use izar_cluster::kms::Keyring;
use izar_cluster::lifecycle::ControllerDrainer;
use izar_cluster::objects::{ObjectStore, S3Bucket};
use izar_cluster::problems::ProblemRegistry;
use izar_cluster::sites::{self, PartnerSiteLink};
use izar_cluster::upgrade::FeatureLevelVoter;
use izar_common::tls::NodeTls;
use izar_config::Config;
use tokio::net::TcpListener;

use super::background::BackgroundTasks;
use super::member::LocalRaftMember;

/// The running parts of `izar-cluster`.
pub struct ClusterServices {
    pub keyring: Keyring,
    pub audit: AuditTrail,
    pub objects: Arc<ObjectStore>,
    pub partner_link: PartnerSiteLink,
    pub agents: AgentConnectionPool,
    pub upgrade: FeatureLevelVoter,
    pub leaving: ControllerDrainer,
}

impl ClusterServices {
    pub(crate) async fn start(
        config: &Config,
        member: &LocalRaftMember,
        tls: &NodeTls,
        bucket: Option<S3Bucket>,
        background: &BackgroundTasks,
        problems: &ProblemRegistry,
    ) -> anyhow::Result<Self> {
        let LocalRaftMember {
            raft, models, keys, ..
        } = member;
        let keyring = start_keyring(config, member, background, problems);
        let audit = AuditTrail::new(
            raft.clone(),
            &keys.master_key,
            keyring.clone(),
            &config.data_dir,
        );
        let objects =
            ObjectStore::new(bucket, raft.clone(), keyring.clone(), audit.clone(), models);
        background.spawn_restarting(
            "objects",
            (objects.clone(), models.clone()),
            |(objects, models)| objects.run(models),
        );
        let watched_objects = objects.clone();
        problems.add_outage_source(ExternalServiceKind::ObjectStore, move || {
            watched_objects
                .problem()
                .map(|cause| ("objects".to_owned(), cause))
        });

        let partner_link = start_sites(config, member, tls, &objects, background)?;
        let watched_sites = partner_link.clone();
        problems.add_alarm_source(ControllerAlarm::PartnerLifeUnconfirmed, move || {
            watched_sites.unconfirmed_lives()
        });
        background.spawn_restarting(
            "audit",
            (audit.clone(), config.audit.clone(), problems.clone()),
            |(audit, settings, problems)| audit.run(settings, problems),
        );

        let agents = AgentConnectionPool::start(raft.clone(), models.clone(), keyring.clone());
        let upgrade = FeatureLevelVoter::new(&member.options, raft.clone(), agents.clone());
        background.spawn_restarting("upgrade", upgrade.clone(), FeatureLevelVoter::run);
        let address = member.endpoint.local_addr();
        match TcpListener::bind(address).await {
            Ok(listener) => agents.serve_tripwires(listener),
            // Without it, dead agents are noticed by their missing reports.
            Err(error) => {
                log::info!(address:%, error:%; "cannot listen for agents over TCP; it will take longer to notice a dead agent")
            }
        }

        Ok(Self {
            keyring,
            audit,
            objects,
            partner_link,
            agents,
            upgrade,
            leaving: ControllerDrainer::new(raft.clone(), member.endpoint.clone()),
        })
    }
}

fn start_keyring(
    config: &Config,
    member: &LocalRaftMember,
    background: &BackgroundTasks,
    problems: &ProblemRegistry,
) -> Keyring {
    let raft = &member.raft;
    let keyring = Keyring::new(
        member.keys.master_key.clone(),
        config.kms.clone(),
        problems.clone(),
    );
    background.spawn_restarting(
        "kms",
        (keyring.clone(), raft.config()),
        |(keyring, config)| keyring.run_health_checks(config),
    );
    let watched_keys = keyring.clone();
    problems.add_alarm_source(ControllerAlarm::KmsFailing, move || watched_keys.failures());
    keyring
}

fn start_sites(
    config: &Config,
    member: &LocalRaftMember,
    tls: &NodeTls,
    objects: &Arc<ObjectStore>,
    background: &BackgroundTasks,
) -> anyhow::Result<PartnerSiteLink> {
    let Some(settings) = config.partner.clone() else {
        return Ok(PartnerSiteLink::without_partner(member.raft.clone()));
    };
    let deps = sites::PartnerLinkDeps {
        raft: member.raft.clone(),
        store: member.models.clone(),
        pepper: member.keys.pepper.clone(),
        master_key: member.keys.master_key.clone(),
        objects: objects.clone(),
        tls,
        data_dir: &config.data_dir,
        audit_retention_ms: member.options.audit_retention_ms,
    };
    let partner_link = PartnerSiteLink::bind(settings, deps)?;
    background.spawn_vital("partner", partner_link.clone().run());
    Ok(partner_link)
}
