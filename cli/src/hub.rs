//! The flags for a model hub, shared by the commands that download models.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use izar_hub::{DownloadPlan, HubModelRef, HubProtocol, HubSettings, ModelPullOptions};

#[derive(Debug, Args)]
pub struct ModelHubArgs {
    /// Hub that has OWNER/NAME: huggingface or modelscope [default: that of a pasted address, else huggingface]
    #[arg(long, value_name = "HUB")]
    from: Option<HubProtocol>,
    /// Address of a mirror of the hub [default: $HF_ENDPOINT or $MODELSCOPE_ENDPOINT]
    #[arg(long, value_name = "URL")]
    mirror: Option<String>,
    /// Branch, tag or commit on the hub [default: main, or master on ModelScope]
    #[arg(long)]
    revision: Option<String>,
    /// File with a token for private and gated models [default: the token in $HF_TOKEN or
    /// $MODELSCOPE_API_TOKEN]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// HTTP proxy on the way to the hub [default: $HTTPS_PROXY, except for $NO_PROXY]
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
    /// How long a download goes on trying while it gets nothing but errors [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = crate::duration::parse_seconds)]
    retry_for: Option<u32>,
}

/// The `--ca` of the commands whose `--ca` is not that of `--address`.
#[derive(Debug, Args)]
pub struct HubCaArgs {
    /// CA of a mirror or proxy, trusted in addition to the system's and $SSL_CERT_FILE
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
}

impl ModelHubArgs {
    pub fn has_revision(&self) -> bool {
        self.revision.is_some()
    }

    /// Adds `--from` and `--revision` to a model. Fails if its address says otherwise.
    pub fn complete(&self, mut model: HubModelRef) -> anyhow::Result<HubModelRef> {
        if let Some(hub) = self.from {
            model = model.or_hub(hub);
            ensure!(
                model.site().protocol() == hub,
                "the address is on another hub than --from names; leave out --from, or give OWNER/NAME"
            );
        }
        model.with_revision(self.revision.as_deref())
    }

    /// Fetches and checks the configuration of a model from [`Self::complete`]. `ca` is trusted for the hub too.
    pub async fn fetch_download_plan(
        &self,
        model: &HubModelRef,
        pull_options: ModelPullOptions,
        ca: Option<&Path>,
    ) -> anyhow::Result<DownloadPlan> {
        let mut settings = HubSettings::from_environment(model.site());
        settings.endpoint = self.mirror.clone().unwrap_or(settings.endpoint);
        settings.proxy = self.proxy.clone();
        settings.ca_files.extend(ca.map(Path::to_path_buf));
        if let Some(seconds) = self.retry_for {
            settings.retry_timeout = std::time::Duration::from_secs(seconds.into());
        }
        if let Some(file) = &self.token_file {
            settings.token = Some(izar_cluster::outbound::read_secret(file)?);
        }
        let model = model.clone();
        let fetch = move || DownloadPlan::fetch(&settings, &model, &pull_options).context(model);
        tokio::task::spawn_blocking(fetch).await?
    }
}
