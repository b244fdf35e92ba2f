//! The flags for a model hub, shared by the commands that download models.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use izar_hub::{DownloadPlan, HubModelRef, HubProtocol, HubSettings, ModelPullOptions};

#[derive(Debug, Args)]
pub struct ModelHubArgs {
    /// Hub that has OWNER/NAME: huggingface or modelscope
    #[arg(long, value_name = "HUB", default_value = "huggingface")]
    from: HubProtocol,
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
    /// CA of a mirror or proxy, trusted in addition to the system's and $SSL_CERT_FILE
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// How long a download goes on trying while it gets nothing but errors [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = crate::duration::parse_seconds)]
    retry_for: Option<u32>,
}

impl ModelHubArgs {
    /// Fetches and checks a model's configuration.
    pub async fn fetch_download_plan(
        &self,
        model: &HubModelRef,
        pull_options: ModelPullOptions,
    ) -> anyhow::Result<DownloadPlan> {
        let mut settings = HubSettings::from_environment(self.from);
        settings.endpoint = self.mirror.clone().unwrap_or(settings.endpoint);
        settings.revision = self.revision.clone().unwrap_or(settings.revision);
        settings.proxy = self.proxy.clone();
        settings.ca_files.extend(self.ca.clone());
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
