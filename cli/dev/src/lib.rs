//! `izar dev`: runs a whole cluster on this machine until Ctrl-C, with separate processes and real
//! certificates.
//!
//! It prepares a folder, downloads the model, starts the daemons and deploys the model. After that, it restarts daemons
//! that die and keeps the ready file up to date. At the end, it stops every process, including workers. Other commands
//! find its cluster through `discovery` and `ready_file`.
//!
//! It treats the daemons as an operator does: through their programs, settings files and the admin API.
//! Of the controller's crates, it uses only `izar-admin-types`, `izar-config` and the clients of hubs and
//! buckets.
#![forbid(unsafe_code)]

mod bring_up;
mod children;
pub mod discovery;
mod engine;
mod extra_models;
mod extra_settings;
mod faults;
mod gguf;
mod hub_model;
mod layout;
mod listen;
mod model;
mod objects;
mod ports;
mod process_list;
pub mod ready_file;

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use clap::Args;
use izar_common::tls::pki;
use izar_common::wire::agent::{ComputeDevice, EngineOptions, WeightQuantization};
use izar_terminal::{printable, show};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::ready_file::ReadyFile;
use children::ChildDaemons;
use layout::{DevClusterLayout, LOG_LEVELS};
use listen::ListenHost;
pub use model::{DevModelSource, SMOLLM2_NAME};

/// With more agents than this on one machine, tests would measure the machine, not Izar.
const MAX_AGENTS: usize = 16;

/// Port of the first controller if it is free and `--api-port` names no other.
const DEFAULT_API_PORT: u16 = 8443;

#[derive(Debug, Args)]
pub struct DevArgs {
    /// Number of controllers at each site: 1, 3 or 5
    #[arg(long, default_value_t = 1)]
    controllers: usize,
    /// Number of agents at each site
    #[arg(long, default_value_t = 1)]
    agents: usize,
    /// Number of sites: 1, or 2 named a and b (see docs/sites.md)
    #[arg(long, default_value_t = 1)]
    sites: usize,
    /// Model to serve: smollm2-135m, echo (returns fixed words, needs no download), the path of
    /// a .gguf file or a model folder, or OWNER/NAME[:QUANTIZATION] on Hugging Face or $HF_ENDPOINT
    /// [default: smollm2-135m]
    #[arg(long)]
    model: Option<String>,
    /// Echo model: milliseconds until the first token
    #[arg(long, default_value_t = 5.0)]
    echo_first_ms: f64,
    /// Echo model: milliseconds between tokens
    #[arg(long, default_value_t = 0.0)]
    echo_next_ms: f64,
    /// Also serve small embedding and reranking models once the main one is ready; not with echo
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    embeddings: bool,
    /// Also serve Whisper base, which transcribes speech (a download of 290 MB)
    #[arg(long)]
    speech: bool,
    /// Also serve SmolVLM-256M, which reads images (a download of 520 MB)
    #[arg(long)]
    vision: bool,
    /// Number of replicas [default: one for each agent, or none if you have stopped the model]
    #[arg(long)]
    replicas: Option<u32>,
    /// Maximum number of requests that one replica processes concurrently [default: as in izar
    /// models deploy, or 256 for echo]
    #[arg(long)]
    max_batch: Option<u32>,
    /// Maximum number of prompt and answer tokens combined; 0 means the model's own limit [default:
    /// 0]
    #[arg(long)]
    max_context: Option<u32>,
    /// Weight format in memory: f32, f16, int16, int8, int4, int4-experts, or on a GPU native (as in the
    /// checkpoint) [default: as for `izar models deploy`]
    #[arg(long)]
    quant: Option<WeightQuantization>,
    /// Device that runs the model: cpu, cuda:0, or wgpu; the last two need an izar-agent that is built
    /// with the feature cuda or wgpu
    #[arg(long, default_value = "cpu")]
    device: ComputeDevice,
    /// Serve the model with this external engine, whose program is on the PATH
    #[arg(long, value_parser = ["llama.cpp", "vllm", "sglang"], conflicts_with = "quant")]
    engine: Option<String>,
    /// Keep uploaded files and model files in s3://BUCKET/PREFIX, with the same AWS_* variables as
    /// `izar backup`
    #[arg(long, value_name = "URL")]
    objects: Option<String>,
    /// Folder for the cluster's data, which is kept and used again next time [default: a temporary
    /// folder]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// JSON file that describes the running cluster to other programs: endpoint, CA, key and
    /// processes [default: DIR/ready.json]
    #[arg(long)]
    ready_file: Option<PathBuf>,
    /// Also serve the API over plain HTTP on loopback
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    plaintext: bool,
    /// Serve HTTPS under this name or address of this machine, so that colleagues can connect; all
    /// other ports stay on loopback [default: 127.0.0.1]
    #[arg(long, value_name = "HOST")]
    listen: Option<String>,
    /// TOML file with further settings for the controllers, such as a guard or a provider
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// HTTPS port of the first controller; the others use the next ones, and 0 takes any free port
    /// [default: 8443 if free, else any]
    #[arg(long)]
    api_port: Option<u16>,
    /// Log level of the daemons, which log to DIR/logs: error, warn, info, debug or trace
    #[arg(long, default_value = "info")]
    log_level: String,
}

impl DevArgs {
    fn validate(&self) -> anyhow::Result<()> {
        ensure!(
            matches!(self.sites, 1 | 2),
            "--sites {}: use 1 or 2",
            self.sites
        );
        ensure!(
            !matches!(self.controllers, 2 | 4),
            "--controllers {}: use 1, 3 or 5 (one more than an odd number tolerates no more failures)",
            self.controllers
        );
        ensure!(
            matches!(self.controllers, 1 | 3 | 5),
            "--controllers {}: use 1, 3 or 5",
            self.controllers
        );
        ensure!(
            (1..=MAX_AGENTS).contains(&self.agents),
            "--agents {}: use 1 to {MAX_AGENTS}",
            self.agents
        );
        ensure!(self.replicas != Some(0), "--replicas 0: use at least 1");
        if let Some(dir) = &self.dir
            && let Some(file) = dir.ancestors().find(|path| path.exists() && !path.is_dir())
        {
            bail!(
                "--dir: {} is a file, not a folder; name a folder, which need not exist yet",
                file.display()
            );
        }
        if let Some(file) = self.ready_file.as_ref().filter(|file| file.is_dir()) {
            bail!("--ready-file: {} is a folder; name a file", file.display());
        }
        let engine = EngineOptions {
            device: self.device,
            quant: self.quant.unwrap_or(EngineOptions::default().quant),
            ..EngineOptions::default()
        };
        // The controller would refuse this too, but only after the download and the import.
        engine.check().map_err(anyhow::Error::msg)?;
        if let Some(name) = &self.engine {
            ensure!(
                self.model.as_deref() != Some("echo"),
                "--engine: the echo model has no weights"
            );
            engine::check_installed(name)?;
        }
        ensure!(
            LOG_LEVELS.contains(&self.log_level.as_str()),
            "--log-level {}: use {}",
            self.log_level,
            LOG_LEVELS.join(", ")
        );
        for (flag, ms) in [
            ("--echo-first-ms", self.echo_first_ms),
            ("--echo-next-ms", self.echo_next_ms),
        ] {
            ensure!(
                (0.0..=60_000.0).contains(&ms),
                "{flag} {ms}: use 0 to 60000 milliseconds"
            );
        }
        Ok(())
    }

    fn ready_file(&self, layout: &DevClusterLayout) -> PathBuf {
        self.ready_file
            .clone()
            .unwrap_or_else(|| layout.dir.join("ready.json"))
    }

    fn model(&self) -> anyhow::Result<DevModelSource> {
        let to_micros = |ms: f64| (ms * 1000.0).round() as u64;
        DevModelSource::parse(
            self.model.as_deref().unwrap_or(SMOLLM2_NAME),
            to_micros(self.echo_first_ms),
            to_micros(self.echo_next_ms),
        )
    }

    /// Also checks `--listen` and `--config`.
    fn cluster_spec(&self) -> anyhow::Result<layout::DevClusterSpec> {
        let api_host = match &self.listen {
            Some(host) => ListenHost::resolve(host).with_context(|| format!("--listen {host}"))?,
            None => ListenHost::default(),
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let mut spec = layout::DevClusterSpec {
            controllers: self.controllers,
            sites: self.sites,
            agents: self.agents,
            plaintext: self.plaintext,
            api_host,
            api_port: self.api_port,
            default_port: DEFAULT_API_PORT,
            // Agents do not know of each other, so several must divide the machine.
            threads_per_agent: match self.sites * self.agents {
                1 => 0,
                agents => (cores / agents).max(1),
            },
            log_level: self.log_level.clone(),
            object_store_url: self.objects.clone(),
            engines_toml: self
                .engine
                .as_deref()
                .map(engine::settings_toml)
                .unwrap_or_default(),
            extra_settings: None,
        };
        if let Some(file) = &self.config {
            spec.extra_settings = Some(extra_settings::load(file, &spec)?);
        }
        Ok(spec)
    }
}

pub async fn run(args: DevArgs, json: bool) -> anyhow::Result<()> {
    args.validate()?;
    let model = args.model()?;
    let spec = args.cluster_spec()?;
    // From here on, Ctrl-C stops the whole cluster, not only this process.
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut hangup = signal(SignalKind::hangup()).context("listen for SIGHUP")?;
    let stop_signal = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    };
    tokio::pin!(stop_signal);

    let (folder, _temporary) = create_cluster_folder(args.dir.as_deref())?;
    let fetched = tokio::select! {
        fetched = model.fetch(args.engine.is_some()) => fetched,
        () = &mut stop_signal => return Ok(()),
    };
    let model = match fetched {
        Ok(model) => Some(model),
        Err(error) if args.model.is_none() && folder.join(layout::KEY_FILE_NAME).exists() => {
            let text = error.to_string();
            let cause = printable::line(text.lines().next().unwrap_or_default());
            eprintln!("izar dev: {cause}");
            eprintln!(
                "izar dev: starting with the models that this folder already serves, with their settings"
            );
            None
        }
        Err(error) => return Err(error),
    };
    let layout = DevClusterLayout::prepare(&folder, &spec)?;
    let children = ChildDaemons::start(layout.daemon_specs()?, link_sites(&layout).await?)?;
    let result = tokio::select! {
        result = serve(&args, &layout, model.as_ref(), &children, json) => result,
        () = &mut stop_signal => Ok(()),
    };
    eprintln!("izar dev: stopping");
    children.stop().await;
    if let Some(file) = &args.ready_file {
        // Its processes no longer exist.
        let _ = std::fs::remove_file(file);
    }
    result
}

/// Links the sites, if there are two. Returns the faults that the user injects.
async fn link_sites(
    layout: &DevClusterLayout,
) -> anyhow::Result<watch::Receiver<faults::InjectedFaults>> {
    let (publish, faults) = watch::channel(faults::InjectedFaults::default());
    if layout.sites.len() > 1 {
        let file = layout.dir.join("faults.json");
        tokio::spawn(faults::watch_file(file, layout.sites, publish));
    }
    for link in layout
        .controllers
        .iter()
        .filter_map(|controller| controller.link)
    {
        let relay = faults::SiteLinkRelay {
            from_site: link.partner,
            faults: faults.clone(),
        };
        relay
            .start(link.relay_port, link.listen_port)
            .await
            .context("start the relay between the sites")?;
    }
    Ok(faults)
}

/// Starts serving, prints how to use the cluster, and keeps the ready file up to date. Returns only
/// on an error. Without a `model`, it deploys nothing new.
async fn serve(
    args: &DevArgs,
    layout: &DevClusterLayout,
    model: Option<&DevModelSource>,
    children: &ChildDaemons,
    json: bool,
) -> anyhow::Result<()> {
    let deployment_spec = model.map(|model| bring_up::DevDeploymentSpec {
        model,
        replicas: args.replicas.unwrap_or(args.agents as u32),
        starts_if_stopped: args.replicas.is_some(),
        max_batch: args.max_batch.or(model.default_max_batch()),
        max_context: args.max_context,
        quant: args.quant,
        device: args.device,
        engine: args.engine.as_deref(),
    });
    let (keys, deployment) = bring_up::run(
        layout,
        deployment_spec.as_ref(),
        children,
        args.dir.is_some(),
    )
    .await?;
    let file = args.ready_file(layout);
    let first = layout
        .controllers
        .first()
        .context("the cluster has no controller")?;
    let site = |first: &layout::ControllerAddresses| crate::ready_file::DevSiteEndpoints {
        id: first.site.to_owned(),
        endpoint: first.endpoint(),
        plaintext_endpoint: first.plaintext_endpoint(),
    };
    let ready = ReadyFile {
        endpoint: first.endpoint(),
        plaintext_endpoint: first.plaintext_endpoint(),
        ca: layout.ca_file(),
        key: keys.bearer.key,
        access_key: keys.pair.view.access_key.unwrap_or_default(),
        secret_key: keys.pair.key,
        model: deployment.name.to_string(),
        dir: layout.dir.clone(),
        sites: layout.first_controllers().map(site).collect(),
        processes: Vec::new(),
    };
    // A script may run its first command as soon as the ready file appears.
    let _registration = discovery::register(&file).inspect_err(|error| {
        eprintln!("izar: other commands cannot find this cluster by themselves: {error:#}");
        eprintln!("izar: set XDG_RUNTIME_DIR to a folder that you can write to, and start again");
    });
    let on_first_write = |ready: &ReadyFile| {
        let mut sharing = String::new();
        if args.listen.is_some() {
            sharing = sharing_instructions(ready, &first.api_host)?;
        }
        if json {
            eprint!("{sharing}");
            return show::print_json_line(ready);
        }
        print_usage(ready, layout, &sharing);
        Ok(())
    };
    let serve_extra_models = async {
        if args.embeddings && !matches!(model, None | Some(DevModelSource::Echo { .. })) {
            extra_models::serve(layout, &extra_models::ENCODER_MODELS, json).await;
        }
        if args.speech {
            extra_models::serve(layout, &extra_models::SPEECH_MODELS, json).await;
        }
        if args.vision {
            extra_models::serve(layout, &extra_models::VISION_MODELS, json).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        failed = process_list::keep_updated(layout, children, ready, &file, on_first_write) => failed,
        never = serve_extra_models => never,
    }
}

/// Prints how to use the cluster.
fn print_usage(ready: &ReadyFile, layout: &DevClusterLayout, sharing: &str) {
    let other_endpoints: Vec<String> = layout
        .controllers
        .iter()
        .skip(1)
        .map(|c| c.endpoint())
        .collect();
    let also_text = if other_endpoints.is_empty() {
        String::new()
    } else {
        format!("  (also {})", other_endpoints.join(", "))
    };
    println!(
        "{} is ready: {}, {}, folder {}\n",
        ready.model,
        count_with_noun(layout.controllers.len(), "controller"),
        count_with_noun(layout.agents.len(), "agent"),
        layout.dir.display()
    );
    println!("endpoint  {}{also_text}", ready.endpoint);
    if let Some(plain) = &ready.plaintext_endpoint {
        println!("plain     {plain}");
    }
    for first in layout
        .first_controllers()
        .filter(|first| first.link.is_some())
    {
        println!(
            "site {}    {}  --socket {}",
            first.site,
            first.endpoint(),
            first.admin_socket.display()
        );
    }
    // Browsers do not know the cluster's CA.
    let console = ready.plaintext_endpoint.as_ref().unwrap_or(&ready.endpoint);
    println!("console   {console}/console");
    println!("ca        {}", ready.ca.display());
    println!("key       {}", ready.key);
    println!("key pair  {} {}\n", ready.access_key, ready.secret_key);
    println!("{}\n", curl_example(ready));
    print!("{sharing}");
    println!("In another terminal, try `izar chat`, `izar top` or `izar models list`.");
    println!("Ctrl-C stops everything.");
}

/// What a colleague needs to connect.
fn sharing_instructions(ready: &ReadyFile, host: &ListenHost) -> anyhow::Result<String> {
    let endpoint = &ready.endpoint;
    let ca = ready.ca.display();
    let fingerprint = pki::read_fingerprint(&ready.ca)?;
    let caveat = host.caveat().map(|text| text + "\n").unwrap_or_default();
    Ok(format!(
        "To share this cluster, give a colleague a key from `izar keys create`, and:\n  \
         address  {endpoint}\n  \
         CA file  {ca}  (also at {endpoint}/console/ca.pem)\n  \
         SHA-256  {fingerprint}\n  \
         Python   export SSL_CERT_FILE=ca.pem  (the colleague's copy of the CA file)\n\
         {caveat}\n"
    ))
}

/// "1 agent", "2 agents".
fn count_with_noun(number: usize, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{plural}")
}

/// A command that streams an answer.
fn curl_example(ready: &ReadyFile) -> String {
    let body = format!(
        r#"{{"model": "{}", "messages": [{{"role": "user", "content": "What is the capital of France?"}}], "temperature": 0, "max_tokens": 64, "stream": true}}"#,
        ready.model
    );
    format!(
        "curl --cacert {} -N -H 'Authorization: Bearer {}' -H 'Content-Type: application/json' -d '{body}' {}",
        shell_quote(&ready.ca.display().to_string()),
        ready.key,
        shell_quote(&format!("{}/v1/chat/completions", ready.endpoint))
    )
}

/// Quotes a path or an address for a shell, if necessary.
pub fn shell_quote(text: &str) -> String {
    let quoted = shlex::try_quote(text).expect("paths and addresses have no NUL");
    quoted.into_owned()
}

/// The cluster's folder. A temporary one is removed when the second value is dropped.
fn create_cluster_folder(
    requested_dir: Option<&std::path::Path>,
) -> anyhow::Result<(PathBuf, Option<tempfile::TempDir>)> {
    use std::os::unix::fs::DirBuilderExt;
    let Some(dir) = requested_dir else {
        let temporary = tempfile::Builder::new()
            .prefix("izar-dev-")
            .tempdir()
            .context("create a temporary folder")?;
        return Ok((temporary.path().to_owned(), Some(temporary)));
    };
    let created = std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir);
    created.with_context(|| format!("--dir: create {}", dir.display()))?;
    let dir = dir
        .canonicalize()
        .with_context(|| format!("--dir: find {}", dir.display()))?;
    Ok((dir, None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        options: DevArgs,
    }

    fn check(arguments: &[&str], expected: Result<(), &str>) {
        let args = Line::parse_from(["dev"].iter().chain(arguments)).options;
        match (args.validate(), expected) {
            (Ok(()), Ok(())) => {}
            (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
            (got, _) => panic!("{arguments:?}: {got:?}"),
        }
    }

    #[test]
    fn arguments_are_checked_before_anything_starts() {
        check(&[], Ok(()));
        check(&["--controllers", "3", "--agents", "2"], Ok(()));
        check(&["--sites", "3"], Err("--sites 3: use 1 or 2"));
        check(&["--controllers", "2"], Err("use 1, 3 or 5"));
        check(&["--agents", "0"], Err("--agents 0"));
        check(&["--replicas", "0"], Err("--replicas 0"));
        check(&["--echo-first-ms", "nan"], Err("--echo-first-ms"));
        check(&["--quant", "native", "--device", "cuda:0"], Ok(()));
        check(&["--quant", "native"], Err("needs the kernels of a card"));
        check(&["--log-level", "loud"], Err("--log-level loud"));
    }

    #[test]
    fn a_refusal_names_the_mistake_that_was_made() {
        let args = Line::parse_from(["dev", "--controllers", "0"]).options;
        let error = args.validate().unwrap_err().to_string();
        assert_eq!(error, "--controllers 0: use 1, 3 or 5");
        check(&["--dir", "Cargo.toml"], Err("Cargo.toml is a file"));
        check(&["--dir", "Cargo.toml/a"], Err("Cargo.toml is a file"));
        check(&["--ready-file", "src"], Err("src is a folder"));
    }

    #[test]
    fn the_printed_command_can_be_pasted() {
        assert_eq!(
            shell_quote("/tmp/izar-dev-1/ca.pem"),
            "/tmp/izar-dev-1/ca.pem"
        );
        assert_eq!(shell_quote("/tmp/it's here"), r#""/tmp/it's here""#);
        assert_eq!(shell_quote("/tmp/$HOME"), "'/tmp/$HOME'");
    }
}
