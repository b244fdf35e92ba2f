//! Starts what connects this controller to others: the KMS, the object store, the other site, the
//! audit trail's receivers, and the agents.

use std::sync::Arc;

use izar_admin_types::alerts::{Alarm, Neighbour};
use izar_cluster::agents::Agents;
use izar_cluster::audit::Audit;
use izar_cluster::kms::Keyring;
use izar_cluster::leave::Leaving;
use izar_cluster::objects::{Bucket, Objects};
use izar_cluster::problems::Problems;
use izar_cluster::sites::{self, Sites};
use izar_cluster::upgrade::Upgrade;
use izar_common::tls::NodeTls;
use izar_config::Config;
use tokio::net::TcpListener;

use super::background::Background;
use super::member::Member;

/// The running parts of `izar-cluster`.
pub struct Cluster {
    pub keyring: Keyring,
    pub audit: Audit,
    pub objects: Arc<Objects>,
    pub sites: Sites,
    pub agents: Agents,
    pub upgrade: Upgrade,
    pub leaving: Leaving,
}

impl Cluster {
    pub(crate) async fn start(
        config: &Config,
        member: &Member,
        tls: &NodeTls,
        bucket: Option<Bucket>,
        background: &Background,
        problems: &Problems,
    ) -> anyhow::Result<Self> {
        let Member {
            raft, models, keys, ..
        } = member;
        let keyring = start_keyring(config, member, background, problems);
        let audit = Audit::new(
            raft.clone(),
            &keys.master,
            keyring.clone(),
            &config.data_dir,
        );
        let objects = Objects::new(bucket, raft.clone(), keyring.clone(), audit.clone(), models);
        background.restarting(
            "objects",
            (objects.clone(), models.clone()),
            |(objects, models)| objects.run(models),
        );
        let store = objects.clone();
        problems.watch_neighbours(Neighbour::ObjectStore, move || {
            store.problem().map(|cause| ("objects".to_owned(), cause))
        });

        let sites = start_sites(config, member, tls, &objects, background)?;
        let partner = sites.clone();
        problems.watch(Alarm::PartnerLife, move || partner.unconfirmed_lives());
        background.restarting(
            "audit",
            (audit.clone(), config.audit.clone(), problems.clone()),
            |(audit, settings, problems)| audit.run(settings, problems),
        );

        let agents = Agents::start(raft.clone(), models.clone(), keyring.clone());
        let upgrade = Upgrade::new(&member.options, raft.clone(), agents.clone());
        background.restarting("upgrade", upgrade.clone(), Upgrade::run);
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
            sites,
            agents,
            upgrade,
            leaving: Leaving::new(raft.clone(), member.endpoint.clone()),
        })
    }
}

fn start_keyring(
    config: &Config,
    member: &Member,
    background: &Background,
    problems: &Problems,
) -> Keyring {
    let raft = &member.raft;
    let kms = config.kms.clone().map(|kms| (kms, raft.state().clone()));
    let keyring = Keyring::new(member.keys.master.clone(), kms, problems.clone());
    background.restarting(
        "kms",
        (keyring.clone(), raft.config()),
        |(keyring, config)| keyring.watch(config),
    );
    let watched_keys = keyring.clone();
    problems.watch(Alarm::Kms, move || watched_keys.failures());
    keyring
}

fn start_sites(
    config: &Config,
    member: &Member,
    tls: &NodeTls,
    objects: &Arc<Objects>,
    background: &Background,
) -> anyhow::Result<Sites> {
    let Some(settings) = config.partner.clone() else {
        return Ok(Sites::alone(member.raft.clone()));
    };
    let parts = sites::Parts {
        raft: member.raft.clone(),
        store: member.models.clone(),
        pepper: member.keys.pepper.clone(),
        master_key: member.keys.master.clone(),
        objects: objects.clone(),
        tls,
        data_dir: &config.data_dir,
    };
    let sites = Sites::bind(settings, parts)?;
    background.vital("partner", sites.clone().run());
    Ok(sites)
}
