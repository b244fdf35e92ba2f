//! Which hub to ask and how to reach it. The environment variables are those of the hubs' own clients.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// Twice the window of Hugging Face's rate limits.
const DEFAULT_RETRY_TIMEOUT: Duration = Duration::from_secs(600);

/// Where the Debian, Red Hat and SUSE families keep their CAs.
const SYSTEM_CA_FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// The protocol that a hub or its mirror speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HubProtocol {
    HuggingFace,
    ModelScope,
}

/// A hub's public site. ModelScope's two sites have the same protocol, but not the same repositories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HubSite {
    HuggingFace,
    ModelScope,
    ModelScopeInternational,
}

/// How to reach a hub. It is not `Debug`, because it contains secrets.
pub struct HubSettings {
    pub hub: HubProtocol,
    pub endpoint: String,
    pub token: Option<String>,
    /// Without it, the environment variables HTTPS_PROXY and NO_PROXY apply.
    pub proxy: Option<String>,
    /// PEM files with the CAs to trust.
    pub ca_files: Vec<PathBuf>,
    /// How long a download keeps retrying while it gets nothing but errors.
    pub retry_timeout: Duration,
}

impl HubProtocol {
    pub(crate) fn default_revision(self) -> &'static str {
        match self {
            Self::HuggingFace => "main",
            Self::ModelScope => "master",
        }
    }

    pub(crate) fn endpoint_variable(self) -> &'static str {
        match self {
            Self::HuggingFace => "HF_ENDPOINT",
            Self::ModelScope => "MODELSCOPE_ENDPOINT",
        }
    }

    pub(crate) fn token_variable(self) -> &'static str {
        match self {
            Self::HuggingFace => "HF_TOKEN",
            Self::ModelScope => "MODELSCOPE_API_TOKEN",
        }
    }
}

impl FromStr for HubProtocol {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "huggingface" => Ok(Self::HuggingFace),
            "modelscope" => Ok(Self::ModelScope),
            _ => Err("use huggingface or modelscope"),
        }
    }
}

impl HubSite {
    pub fn protocol(self) -> HubProtocol {
        match self {
            Self::HuggingFace => HubProtocol::HuggingFace,
            Self::ModelScope | Self::ModelScopeInternational => HubProtocol::ModelScope,
        }
    }
}

impl From<HubProtocol> for HubSite {
    fn from(hub: HubProtocol) -> Self {
        match hub {
            HubProtocol::HuggingFace => Self::HuggingFace,
            HubProtocol::ModelScope => Self::ModelScope,
        }
    }
}

impl HubSettings {
    /// The defaults of a hub, and what the environment says.
    pub fn from_environment(site: HubSite) -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let hub = site.protocol();
        let endpoint = match site {
            HubSite::HuggingFace => "https://huggingface.co",
            HubSite::ModelScope => "https://modelscope.cn",
            HubSite::ModelScopeInternational => "https://www.modelscope.ai",
        };
        // These add to the system's CAs, because operators also set them to their cluster's CA.
        let named = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"].map(variable);
        let cas = named
            .iter()
            .flatten()
            .map(String::as_str)
            .chain(SYSTEM_CA_FILES);
        Self {
            hub,
            endpoint: variable(hub.endpoint_variable()).unwrap_or_else(|| endpoint.to_owned()),
            token: variable(hub.token_variable()),
            proxy: None,
            retry_timeout: DEFAULT_RETRY_TIMEOUT,
            ca_files: cas
                .map(PathBuf::from)
                .filter(|file| file.is_file())
                .collect(),
        }
    }
}
