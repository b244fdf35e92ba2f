//! Says how to call a deployment: its address, its name, and commands that suit its kind of model.

use std::net::SocketAddr;
use std::path::PathBuf;

use izar_admin_types::{ControllerStatus, DeploymentView, ModelList, ModelView};
use izar_client::admin::AdminClient;
use izar_common::manifest::{CROSS_ENCODER_ARCHITECTURE_SUFFIX, WHISPER_ARCHITECTURE};
use izar_dev::{discovery, shell_quote};

use crate::GlobalArgs;
use crate::global_args::env_var;

/// Where an installed controller has its cluster's CA.
const INSTALLED_CA_FILE: &str = "/etc/izar/pki/ca.pem";

/// What a model is called for.
#[derive(Debug, Clone, Copy)]
enum ModelTask {
    Chat,
    Embeddings,
    Rerank,
    Transcription,
}

/// How a client on this machine reaches the API.
struct ApiAccess {
    /// Without `/v1`.
    url: String,
    ca: Option<PathBuf>,
    /// `izar chat` finds this cluster and a key by itself.
    is_dev: bool,
}

/// The text for a deployment. It is empty if the controller does not answer, because the change was made anyway.
pub async fn describe(deployment: &DeploymentView, globals: &GlobalArgs) -> String {
    let admin = globals.admin();
    let models = admin.get::<ModelList>("/v1/models?stale=true").await;
    let models = models.map(|list| list.models).unwrap_or_default();
    let model = models
        .iter()
        .find(|model| model.revision == deployment.revision);
    match (model, ApiAccess::find(&admin, globals).await) {
        (Some(model), Some(access)) => {
            format_calls(deployment.name.as_str(), ModelTask::of(model), &access)
        }
        _ => String::new(),
    }
}

impl ModelTask {
    fn of(model: &ModelView) -> Self {
        match model.architecture.as_str() {
            _ if model.chats => Self::Chat,
            WHISPER_ARCHITECTURE => Self::Transcription,
            name if name.ends_with(CROSS_ENCODER_ARCHITECTURE_SUFFIX) => Self::Rerank,
            _ => Self::Embeddings,
        }
    }
}

impl ApiAccess {
    async fn find(admin: &AdminClient, globals: &GlobalArgs) -> Option<Self> {
        if let Some(url) = globals.url() {
            return Some(Self {
                url: url.trim_end_matches('/').to_owned(),
                ca: globals.ca.clone().or(env_var("IZAR_CA").map(PathBuf::from)),
                is_dev: false,
            });
        }
        if let Some(ready) = admin.socket().and_then(discovery::find_cluster_at) {
            return Some(Self {
                url: ready.endpoint,
                ca: Some(ready.ca),
                is_dev: true,
            });
        }
        let api = admin.get::<ControllerStatus>("/v1/status").await.ok()?.api;
        let ca = Some(PathBuf::from(INSTALLED_CA_FILE)).filter(|file| file.exists());
        // Without the CA, only the plain port works as printed.
        let plaintext = api.plaintext_endpoint.filter(|_| ca.is_none());
        Some(Self {
            url: plaintext.unwrap_or_else(|| with_host_name(&api.endpoint)),
            ca,
            is_dev: false,
        })
    }
}

/// Replaces the address of a port that listens on all interfaces, because no client can use it.
fn with_host_name(url: &str) -> String {
    match url.trim_start_matches("https://").parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => {
            let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
            let host = host.as_deref().map_or("localhost", str::trim);
            format!("https://{host}:{}", address.port())
        }
        _ => url.to_owned(),
    }
}

/// A deployment's name needs no quotes, in a shell or in JSON.
fn format_calls(name: &str, task: ModelTask, access: &ApiAccess) -> String {
    let url = &access.url;
    let ca_flag = |flag: &str| match &access.ca {
        Some(file) => format!(" {flag} {}", shell_quote(&file.to_string_lossy())),
        None => String::new(),
    };
    let json = |fields: &str| {
        format!(r#"-H 'Content-Type: application/json' -d '{{"model": "{name}", {fields}}}'"#)
    };
    let (route, body) = match task {
        ModelTask::Chat => (
            "chat/completions",
            json(r#""messages": [{"role": "user", "content": "Hello"}]"#),
        ),
        ModelTask::Embeddings => ("embeddings", json(r#""input": "Hello""#)),
        ModelTask::Rerank => (
            "rerank",
            json(r#""query": "fruit", "documents": ["apple", "chair"]"#),
        ),
        ModelTask::Transcription => (
            "audio/transcriptions",
            format!("-F model={name} -F file=@speech.wav"),
        ),
    };
    let chat = match task {
        ModelTask::Chat if access.is_dev => format!("  izar chat --model {name}\n"),
        ModelTask::Chat => format!(
            "  izar chat --model {name} --endpoint {}{}\n",
            shell_quote(url),
            ca_flag("--ca")
        ),
        _ => String::new(),
    };
    let python = match &access.ca {
        Some(file) if url.starts_with("https://") => format!(
            "Python:  export SSL_CERT_FILE={}\n",
            shell_quote(&file.to_string_lossy())
        ),
        _ => String::new(),
    };
    format!(
        "\nAddress: {url}/v1\nModel:   {name}\nAPI key: get one with `izar keys create`, and export it as IZAR_KEY\n{python}Try it:\n\
         {chat}  curl {}{} -H \"Authorization: Bearer $IZAR_KEY\" {body}\n",
        shell_quote(&format!("{url}/v1/{route}")),
        ca_flag("--cacert")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_language_model_is_offered_for_a_chat() {
        let access = ApiAccess {
            url: "https://h:8443".into(),
            ca: Some("/my files/ca.pem".into()),
            is_dev: false,
        };
        let chat = format_calls("a/b", ModelTask::Chat, &access);
        let command = "izar chat --model a/b --endpoint https://h:8443 --ca '/my files/ca.pem'\n";
        assert!(chat.contains(command), "{chat}");
        assert!(
            chat.contains("SSL_CERT_FILE='/my files/ca.pem'\n"),
            "{chat}"
        );
        let speech = format_calls("a/b", ModelTask::Transcription, &access);
        assert!(speech.contains("/v1/audio/transcriptions"), "{speech}");
        assert!(!speech.contains("izar chat"), "{speech}");
    }

    #[test]
    fn an_address_of_all_interfaces_is_replaced() {
        assert_eq!(with_host_name("https://10.0.0.1:1"), "https://10.0.0.1:1");
        let url = with_host_name("https://[::]:8443");
        assert!(url.ends_with(":8443") && !url.contains("[::]"), "{url}");
    }
}
