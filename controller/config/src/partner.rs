//! `[partner]`: the link to the other site.

use std::net::SocketAddr;

use anyhow::ensure;
use izar_common::id::SiteId;
use schemars::JsonSchema;
use serde::Deserialize;

/// The `[partner]` table of a controller's configuration.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "PartnerSiteSettings")]
pub struct Settings {
    /// The name of the other site.
    pub site: SiteId,
    /// The UDP socket for its controllers.
    pub listen: SocketAddr,
    /// `partner.listen` of each of its controllers, as seen from here.
    pub controllers: Vec<SocketAddr>,
    /// The rate at which model files are sent to it, in Mbit/s. Default 400, from 1 to 100,000.
    #[serde(default = "Settings::default_model_mbit")]
    pub model_mbit: u64,
    /// Seconds between two comparisons of the sites' rows. Default 60, from 1 to 3600.
    #[serde(default = "Settings::default_compare_s")]
    pub compare_s: u64,
    /// Whether `izar sites drill` at the other site may stop or disconnect this one. Default false.
    #[serde(default)]
    pub drills: bool,
}

impl Settings {
    fn default_model_mbit() -> u64 {
        400
    }

    fn default_compare_s() -> u64 {
        60
    }

    /// Checks the settings of a controller at site `own_site`, whose QUIC socket is `quic`.
    pub fn check(&self, own_site: &SiteId, quic: SocketAddr) -> anyhow::Result<()> {
        let Self {
            site,
            listen,
            controllers,
            model_mbit,
            compare_s,
            ..
        } = self;
        ensure!(
            site != own_site,
            "partner.site: both sites are named {own_site}; each needs its own name"
        );
        ensure!(
            listen.port() != quic.port() || listen.ip() != quic.ip(),
            "partner.listen: {listen} is also quic.listen; use another port"
        );
        ensure!(
            !controllers.is_empty(),
            "partner.controllers: list the addresses of the controllers at {site}"
        );
        ensure!(
            (1..=100_000).contains(model_mbit),
            "partner.model_mbit: {model_mbit} is not in 1..=100000"
        );
        ensure!(
            (1..=3600).contains(compare_s),
            "partner.compare_s: {compare_s} is not in 1..=3600"
        );
        Ok(())
    }
}
