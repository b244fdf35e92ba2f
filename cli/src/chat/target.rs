//! Finds the API's endpoints, a key and a model, for `izar chat` and the other commands that call the API.

use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::Args;
use hyper::Method;
use izar_client::http::ServerEndpoint;
use izar_config::system_ca;
use izar_dev::discovery;
use izar_dev::ready_file::ReadyFile;
use izar_hub::HubModelRef;
use serde_json::Value;

use super::images;
use crate::GlobalArgs;
use crate::global_args::env_var;

/// The largest response that is not a stream, such as an error or the list of models.
pub const MAX_UNSTREAMED_API_RESPONSE_BYTES: usize = 1 << 20;

/// How to reach the API.
#[derive(Debug, Args)]
pub struct ApiConnectionArgs {
    /// URL of the API, or several separated by commas; if one fails, the next is used [default:
    /// --address, else $IZAR_ENDPOINT, else $IZAR_ADDRESS, else from the ready file]
    #[arg(long, global = true, help_heading = "Connection")]
    endpoint: Option<String>,
    /// CA certificate for https [default: $IZAR_CA, else from the ready file]
    #[arg(long, global = true, help_heading = "Connection")]
    ca: Option<PathBuf>,
    /// API key [default: $IZAR_KEY, else from the ready file]
    #[arg(long, global = true, help_heading = "Connection")]
    key: Option<String>,
    /// File written by `izar dev --ready-file` [default: $IZAR_READY_FILE, else the file of the
    /// running `izar dev`]
    #[arg(long, global = true, help_heading = "Connection")]
    ready_file: Option<PathBuf>,
}

/// Where to send chats.
#[derive(Debug, Args)]
pub struct ChatTargetArgs {
    #[command(flatten)]
    connection: ApiConnectionArgs,
    /// Model to talk to [default: the first that is ready]
    #[arg(long)]
    model: Option<String>,
}

/// Where chat requests go, with which key, and to which model.
pub struct ChatTarget {
    pub endpoints: Vec<ServerEndpoint>,
    pub key: String,
    pub model: String,
}

impl ChatTargetArgs {
    /// Asks the endpoints for a model if none is named.
    pub async fn resolve(
        &self,
        globals: &GlobalArgs,
        has_images: bool,
    ) -> anyhow::Result<ChatTarget> {
        let (endpoints, key) = self.connection.resolve(globals)?;
        let model = match &self.model {
            Some(model) => served_name(model, &endpoints, &key).await?,
            None => {
                futures_util::future::select_ok(
                    endpoints
                        .iter()
                        .map(|endpoint| Box::pin(fetch_default_model(endpoint, &key, has_images))),
                )
                .await?
                .0
            }
        };
        Ok(ChatTarget {
            endpoints,
            key,
            model,
        })
    }
}

impl ChatTarget {
    /// `; did you mean OWNER/NAME?` if the model was named without its owner, or nothing.
    pub async fn owner_hint(&self) -> String {
        let names = fetch_model_names(&self.endpoints, &self.key).await;
        let is_meant = |name: &&String| {
            let repository = name.split('/').nth(1);
            repository.is_some_and(|repository| repository.eq_ignore_ascii_case(&self.model))
        };
        let meant = names.iter().find(is_meant);
        meant.map_or_else(String::new, |name| format!("; did you mean {name}?"))
    }
}

/// Turns the address of a model's page into the name that `izar models deploy` gives it.
async fn served_name(
    model: &str,
    endpoints: &[ServerEndpoint],
    key: &str,
) -> anyhow::Result<String> {
    // A served name may look like an address, as `hf.co/OWNER/NAME` does.
    if !izar_hub::is_address(model)
        || fetch_model_names(endpoints, key)
            .await
            .iter()
            .any(|name| name == model)
    {
        return Ok(model.to_owned());
    }
    let reference: HubModelRef = model.parse().context("--model")?;
    Ok(reference.cluster_name())
}

/// Empty if no endpoint lists its models.
async fn fetch_model_names(endpoints: &[ServerEndpoint], key: &str) -> Vec<String> {
    for endpoint in endpoints {
        if let Ok(list) = fetch_model_list(endpoint, key).await {
            let models = list["data"].as_array().into_iter().flatten();
            return models
                .filter_map(|model| model["id"].as_str())
                .map(str::to_owned)
                .collect();
        }
    }
    Vec::new()
}

/// Warns if `IZAR_KEY` is set but empty. Otherwise, after a failed `IZAR_KEY=$(…)`, the test of a new key would seem
/// to pass.
fn warn_of_empty_key() {
    if std::env::var_os("IZAR_KEY").is_some_and(|key| key.is_empty()) {
        eprintln!("warning: IZAR_KEY is empty, so the key of izar dev is used");
    }
}

/// The `izar dev` cluster that the user's socket belongs to, or else the newest.
fn find_dev_cluster(globals: &GlobalArgs) -> Option<ReadyFile> {
    let Some(socket) = globals.named_socket() else {
        return discovery::find_running_cluster();
    };
    discovery::find_cluster_at(&socket).or_else(|| {
        let newest = discovery::find_running_cluster()?;
        eprintln!(
            "warning: this command cannot use the admin socket, so it calls izar dev at {}; --endpoint names another API",
            newest.endpoint
        );
        Some(newest)
    })
}

impl ApiConnectionArgs {
    /// Returns the endpoints and the key. Flags take precedence over environment variables, and
    /// these over the ready file.
    pub fn resolve(&self, globals: &GlobalArgs) -> anyhow::Result<(Vec<ServerEndpoint>, String)> {
        let file = self
            .ready_file
            .clone()
            .or_else(|| env_var("IZAR_READY_FILE").map(PathBuf::from));
        let explicit_endpoint = self
            .endpoint
            .clone()
            .or_else(|| globals.url().filter(|_| globals.address.is_some()))
            .or_else(|| env_var("IZAR_ENDPOINT"))
            // The key in a ready file belongs to that file's cluster.
            .or_else(|| globals.url().filter(|_| file.is_none()));
        let ready = match file {
            Some(file) => Some(ReadyFile::read(&file)?),
            None if explicit_endpoint.is_some() => None,
            None => find_dev_cluster(globals),
        };
        let from_file = |field: fn(&ReadyFile) -> String| ready.as_ref().map(field);
        let endpoint = explicit_endpoint
            .or_else(|| from_file(|r| r.endpoints().join(",")))
            .context(
                "no endpoint: use --endpoint, IZAR_ENDPOINT or --ready-file, or start `izar dev`",
            )?;
        let key = self
            .key
            .clone()
            .or_else(|| globals.key.clone())
            .or_else(|| env_var("IZAR_KEY"))
            .or_else(|| from_file(|r| r.key.clone()).inspect(|_| warn_of_empty_key()))
            .context("no key: use --key, IZAR_KEY or --ready-file")?;
        let ca = self
            .ca
            .clone()
            .or_else(|| globals.ca.clone())
            .or_else(|| env_var("IZAR_CA").map(PathBuf::from))
            .or_else(|| ready.as_ref().map(|r| r.ca.clone()))
            .or_else(|| globals.url().map(|_| system_ca()));
        let endpoints = endpoint
            .split(',')
            .map(|url| ServerEndpoint::new(url.trim(), ca.as_deref()));
        Ok((endpoints.collect::<anyhow::Result<_>>()?, key))
    }
}

async fn fetch_default_model(
    endpoint: &ServerEndpoint,
    key: &str,
    has_images: bool,
) -> anyhow::Result<String> {
    let mut list = fetch_model_list(endpoint, key).await?;
    if has_images {
        images::retain_vision_models(&mut list)?;
    }
    default_model(&list)
}

async fn fetch_model_list(endpoint: &ServerEndpoint, key: &str) -> anyhow::Result<Value> {
    let response = endpoint
        .send(Method::GET, "/v1/models", Some(key), Vec::new())
        .await?;
    let status = response.status();
    let body = izar_http::read_body(response.into_body(), MAX_UNSTREAMED_API_RESPONSE_BYTES)
        .await
        .map_err(|e| anyhow::anyhow!("read the list of models: {e}"))?;
    if !status.is_success() {
        bail!(format_api_error(status.as_u16(), &body));
    }
    serde_json::from_slice(&body).context("parse the list of models")
}

/// The first language model in `/v1/models` that is ready, or else the first.
pub fn default_model(list: &Value) -> anyhow::Result<String> {
    let mut models = list["data"].as_array().into_iter().flatten();
    let ready = models.find(|model| model["ready"] == true);
    let first = ready.unwrap_or(&list["data"][0])["id"]
        .as_str()
        .context("no model is deployed yet, or this key may use none of them")?;
    Ok(first.to_owned())
}

pub fn format_api_error(status: u16, body: &[u8]) -> String {
    let value: Value = serde_json::from_slice(body).unwrap_or_default();
    match value["error"]["message"].as_str() {
        Some(message) => format!("{message} ({status})"),
        None => format!("the server answered with status {status}"),
    }
}
