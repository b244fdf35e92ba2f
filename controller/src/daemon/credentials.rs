//! The keys and certificates that the configuration refers to, and the clients that need them. They are
//! read first, so that a wrong file stops the controller before it touches its data.

use std::sync::Arc;

use izar_admin::alerts;
use izar_admin::control::oidc::OidcAuthenticator;
use izar_cluster::objects::S3Bucket;
use izar_cluster::{objects, traces};
use izar_common::id::NodeRole;
use izar_common::tls;
use izar_config::Config;
use izar_node::ClusterSecrets;

/// Everything that is read from those files.
pub struct ControllerCredentials {
    pub node_tls: tls::NodeTls,
    pub keys: ClusterSecrets,
    pub api_tls: tls::ApiTls,
    pub oidc: Option<Arc<OidcAuthenticator>>,
    pub bucket: Option<S3Bucket>,
    pub alert_receivers: Vec<Arc<alerts::AlertReceiver>>,
}

impl ControllerCredentials {
    pub fn load(config: &Config) -> anyhow::Result<Self> {
        Ok(Self {
            node_tls: node_tls(config)?,
            keys: ClusterSecrets::load(config)?,
            api_tls: tls::ApiTls::load(&config.api.cert, &config.api.key)?,
            oidc: oidc(config)?,
            bucket: config.objects.clone().map(S3Bucket::new).transpose()?,
            alert_receivers: alerts::load_receivers(&config.alerts)?,
        })
    }
}

/// Errors in the files that the configuration refers to, which would make a start or a reload fail.
pub fn check_files(config: &Config) -> Vec<String> {
    let checks = [
        ("tls", node_tls(config).map(drop)),
        ("admin.oidc", oidc(config).map(drop)),
        (
            "objects",
            config
                .objects
                .iter()
                .try_for_each(|settings| objects::build_client(settings).map(drop)),
        ),
        (
            "guard services",
            izar_cluster::guards::build_clients(&config.guards).map(drop),
        ),
        (
            "hosted models",
            izar_hosted::HostedModelRegistry::new(&config.providers).map(drop),
        ),
        (
            "receivers",
            alerts::load_receivers(&config.alerts).map(drop),
        ),
        (
            "traces",
            config
                .traces
                .iter()
                .try_for_each(|settings| traces::build_client(settings).map(drop)),
        ),
        (
            "secrets.pepper",
            config.secrets.load_pepper().map(drop).map_err(Into::into),
        ),
        (
            "secrets.master_key",
            config.secrets.load_master_key().map(drop),
        ),
        (
            "kms.pin_file",
            config
                .kms
                .iter()
                .try_for_each(|kms| izar_cluster::outbound::read_secret(&kms.pin_file).map(drop)),
        ),
        (
            "api",
            tls::ApiTls::load(&config.api.cert, &config.api.key).map(drop),
        ),
    ];
    checks
        .into_iter()
        .filter_map(|(key, result)| Some(format!("{key}: {:#}", result.err()?)))
        .collect()
}

fn oidc(config: &Config) -> anyhow::Result<Option<Arc<OidcAuthenticator>>> {
    let settings = config.admin.oidc.as_ref();
    settings
        .map(|settings| OidcAuthenticator::new(settings, &config.data_dir).map(Arc::new))
        .transpose()
}

fn node_tls(config: &Config) -> anyhow::Result<tls::NodeTls> {
    let tls = tls::NodeTls::load(&config.tls)?;
    check_identity(config, &tls)?;
    Ok(tls)
}

fn check_identity(config: &Config, tls: &tls::NodeTls) -> anyhow::Result<()> {
    let identity = tls.identity();
    let matches = identity.cluster == config.cluster
        && identity.site == config.site
        && identity.node == config.node
        && identity.role == NodeRole::Controller;
    anyhow::ensure!(
        matches,
        "tls.cert: {} is {identity}, but this configuration is for izar://{}/{}/controller/{}",
        config.tls.cert.display(),
        config.cluster,
        config.site,
        config.node
    );
    Ok(())
}
