//! A cluster that `izar dev` runs, used as a newcomer does: one command, a ready file, Ctrl-C.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde::Deserialize;

use crate::cli::Admin;
use crate::client::Client;
use crate::hold::{self, Hold};
use crate::{logs, process, waiting};

/// The name of the folder with the holds, beside the cluster's own.
const HOLDS: &str = "holds";

/// The content of `izar dev --ready-file`.
#[derive(Debug, Clone, Deserialize)]
pub struct Ready {
    pub endpoint: String,
    pub plaintext_endpoint: Option<String>,
    pub ca: PathBuf,
    pub key: String,
    pub processes: Vec<Process>,
}

/// A process of the cluster.
#[derive(Debug, Clone, Deserialize)]
pub struct Process {
    /// `controller`, `agent` or `worker`.
    pub role: String,
    pub id: String,
    pub pid: u32,
    pub agent: Option<String>,
    pub admin_socket: Option<PathBuf>,
    pub endpoint: Option<String>,
}

/// How to start a cluster.
#[derive(Debug, Clone)]
pub struct Options {
    sites: usize,
    controllers: usize,
    agents: usize,
    model: String,
    embeddings: bool,
    arguments: Vec<String>,
    variables: Vec<(String, String)>,
}

impl Options {
    /// The echo model with the default timing of `izar dev`.
    pub fn echo(controllers: usize, agents: usize) -> Self {
        Self {
            sites: 1,
            controllers,
            agents,
            model: "echo".into(),
            embeddings: false,
            arguments: Vec::new(),
            variables: Vec::new(),
        }
    }

    /// A model with weights.
    pub fn model(name: &str, controllers: usize, agents: usize) -> Self {
        Self {
            model: name.into(),
            ..Self::echo(controllers, agents)
        }
    }

    /// Also serves the model for embeddings, which other tests do without.
    pub fn with_embeddings(self) -> Self {
        Self {
            embeddings: true,
            ..self
        }
    }

    /// Two sites, each with these controllers and agents.
    pub fn two_sites(self) -> Self {
        Self { sites: 2, ..self }
    }

    /// Passes more arguments to `izar dev`.
    pub fn with_arguments(mut self, arguments: &[&str]) -> Self {
        self.arguments
            .extend(arguments.iter().map(|&argument| argument.to_owned()));
        self
    }

    /// Sets an environment variable for `izar dev`.
    pub fn with_variable(mut self, name: &str, value: &str) -> Self {
        self.variables.push((name.to_owned(), value.to_owned()));
        self
    }

    pub fn start(self) -> Cluster {
        let folder = tempfile::Builder::new()
            .prefix("izar-")
            .tempdir()
            .expect("a temporary folder can be made");
        let limit = if self.model == "echo" {
            waiting::HANG_LIMIT
        } else {
            waiting::DOWNLOAD_LIMIT
        };
        let mark = process::new_mark();
        let dir = folder.path().join("c");
        let ready_file = folder.path().join("ready.json");
        let output =
            std::fs::File::create(folder.path().join("dev.out")).expect("the folder is ours");
        let mut command = Command::new(crate::binaries::path("izar"));
        command
            .arg("dev")
            .arg("--dir")
            .arg(&dir)
            .arg("--ready-file")
            .arg(&ready_file);
        command.args([
            "--controllers",
            &self.controllers.to_string(),
            "--agents",
            &self.agents.to_string(),
        ]);
        command.args(["--model", &self.model]);
        command.args(["--sites", &self.sites.to_string()]);
        command.args(["--embeddings", &self.embeddings.to_string()]);
        command.args(self.arguments).envs(self.variables);
        // `izar dev` records there that it is running. With its own folder, commands in other tests
        // do not find this cluster.
        command.env("XDG_RUNTIME_DIR", folder.path());
        command.env(hold::VARIABLE, folder.path().join(HOLDS));
        command.env(process::MARK, &mark).stdin(Stdio::null());
        command
            .stdout(output.try_clone().expect("a file has two ends"))
            .stderr(output);
        let child = command.spawn().expect("izar runs");
        let mut cluster = Cluster {
            child,
            dir,
            ready_file,
            mark,
            model: self.model,
            finished: false,
            folder,
        };
        waiting::until_within("izar dev to be ready", limit, || {
            if let Some(status) = cluster.child.try_wait()? {
                panic!("izar dev ended with {status}:\n{}", cluster.output());
            }
            cluster.read_ready().map(|_| ())
        });
        cluster
    }
}

/// A running cluster. Dropping it kills its processes; [`Cluster::finish`] also checks what they
/// leave behind.
#[derive(Debug)]
pub struct Cluster {
    child: Child,
    dir: PathBuf,
    ready_file: PathBuf,
    mark: String,
    model: String,
    finished: bool,
    folder: tempfile::TempDir,
}

impl Cluster {
    /// The deployment's name.
    pub fn model(&self) -> &str {
        &self.model
    }
    /// The cluster's folder: configuration, certificates, data, logs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
    /// Sets the faults between two sites (see `docs/sites.md`).
    pub fn set_faults(&self, faults: &serde_json::Value) {
        std::fs::write(self.dir.join("faults.json"), faults.to_string())
            .expect("the folder is ours");
    }

    pub fn logs(&self) -> PathBuf {
        self.dir.join("logs")
    }
    /// The environment value that marks every process of this cluster.
    pub fn mark(&self) -> &str {
        &self.mark
    }
    /// The environment in which commands find this cluster by themselves.
    pub fn environment(&self) -> Vec<(String, String)> {
        vec![(
            "XDG_RUNTIME_DIR".into(),
            self.folder.path().display().to_string(),
        )]
    }
    /// What `izar dev` printed.
    pub fn output(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("dev.out")).unwrap_or_default()
    }

    fn read_ready(&self) -> Result<Ready> {
        let text = std::fs::read(&self.ready_file).context("read the ready file")?;
        serde_json::from_slice(&text).context("the ready file")
    }
    /// The current content of the ready file.
    pub fn ready(&self) -> Ready {
        self.read_ready()
            .expect("the ready file is replaced, never half written")
    }

    /// An HTTPS client of the first controller, with the cluster's API key.
    pub fn client(&self) -> Client {
        let ready = self.ready();
        self.client_of(&ready.endpoint, &ready)
    }

    fn client_of(&self, endpoint: &str, ready: &Ready) -> Client {
        let client = Client::new(endpoint, &ready.ca, Some(&ready.key))
            .expect("the ready file's endpoints work");
        let token = std::fs::read_to_string(self.dir.join("metrics-token"))
            .expect("izar dev has made a token");
        client.with_metrics_token(&token)
    }

    /// The running processes with a role, sorted by id.
    pub fn processes(&self, role: &str) -> Vec<Process> {
        let mut processes = self.ready().processes;
        processes.retain(|p| p.role == role);
        processes.sort_by(|a, b| a.id.cmp(&b.id));
        processes
    }

    /// The running workers of a deployment.
    pub fn workers(&self, deployment: &str) -> Vec<Process> {
        let mut workers = self.processes("worker");
        workers.retain(|p| {
            p.id.rsplit_once('.')
                .is_some_and(|(name, _)| name == deployment)
        });
        workers
    }

    /// A client of each running controller, by the controller's id.
    pub fn clients(&self) -> Vec<(String, Client)> {
        let ready = self.ready();
        let client = |p: Process| {
            let endpoint = p.endpoint.expect("a controller has an endpoint");
            (p.id, self.client_of(&endpoint, &ready))
        };
        self.processes("controller")
            .into_iter()
            .map(client)
            .collect()
    }

    /// The admin socket of the first running controller.
    pub fn admin(&self) -> Admin {
        self.admins().remove(0).1
    }
    /// The admin socket of each running controller, by its id.
    pub fn admins(&self) -> Vec<(String, Admin)> {
        let admin = |p: Process| {
            (
                p.id,
                Admin::new(&p.admin_socket.expect("a controller has an admin socket")),
            )
        };
        self.processes("controller")
            .into_iter()
            .map(admin)
            .collect()
    }

    /// Imports and deploys an echo model with its own timing, and waits until every controller
    /// reports it as ready.
    pub fn deploy_echo(&self, name: &str, replicas: usize, first_ms: u64, next_ms: u64) {
        self.admin().deploy_echo(name, replicas, first_ms, next_ms);
        self.wait_workers(name, replicas);
    }

    /// Holds every answer of an echo deployment after this many tokens.
    pub fn hold(&self, deployment: &str, tokens: u64) -> Hold {
        Hold::new(&self.hold_folder(), deployment, tokens)
    }

    pub(crate) fn hold_folder(&self) -> PathBuf {
        self.folder.path().join(HOLDS)
    }

    /// Waits until every controller reports the replicas of a deployment as ready, and the ready file names
    /// their processes.
    pub fn wait_workers(&self, name: &str, replicas: usize) {
        for (_, admin) in self.admins() {
            admin.wait_ready(name, replicas as u64);
        }
        waiting::until_true("the ready file to name the workers", || {
            self.workers(name).len() == replicas
        });
    }

    /// Waits until this many controllers respond, know a leader, and report `replicas` ready
    /// workers of a deployment.
    pub fn wait_serving(&self, controllers: usize, deployment: &str, replicas: u64) {
        waiting::until("every controller to serve", || {
            let admins = self.admins();
            ensure!(
                admins.len() == controllers,
                "{} controllers run",
                admins.len()
            );
            for (id, admin) in admins {
                ensure!(
                    admin.status()?["leader"].is_string(),
                    "{id} knows no leader"
                );
                let ready = admin.ready_replicas(deployment)?;
                ensure!(ready == replicas, "{id} sees {ready} ready replicas");
            }
            Ok(())
        });
    }

    /// Kills a process as a power cut would, and waits until the ready file names its replacement.
    pub fn kill_and_wait(&self, victim: &Process) {
        process::kill_hard(victim.pid);
        self.wait_successor(victim);
    }
    /// Waits until the ready file names another process in place of one that was killed.
    pub fn wait_successor(&self, victim: &Process) {
        waiting::until("the killed process's successor", || {
            let successor = self
                .processes(&victim.role)
                .into_iter()
                .find(|p| p.id == victim.id);
            let successor = successor.with_context(|| format!("{} is away", victim.id))?;
            ensure!(
                successor.pid != victim.pid,
                "{} is still the old one",
                victim.id
            );
            Ok(())
        });
    }

    /// Presses Ctrl-C. Checks that no process is left, and that the logs contain no warnings except
    /// the `expected` ones.
    pub fn finish(mut self, expected: &[&str]) {
        process::signal(self.child.id(), Signal::SIGINT).expect("izar dev runs");
        waiting::until_true("izar dev to end", || {
            self.child.try_wait().is_ok_and(|status| status.is_some())
        });
        let status = self
            .child
            .try_wait()
            .expect("a child can be asked")
            .expect("it has ended");
        let left: Vec<String> = process::marked(&self.mark)
            .into_iter()
            .map(process::command_line)
            .collect();
        assert_eq!(left, [] as [String; 0], "processes outlive Ctrl-C");
        assert!(
            status.success(),
            "izar dev ended with {status}:\n{}",
            self.output()
        );
        logs::check(&self.logs(), expected);
        self.finished = true;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        if std::thread::panicking() {
            eprintln!(
                "izar dev said:\n{}\nlogs:\n{}",
                self.output(),
                logs::excerpt(&self.logs())
            );
        }
        // `izar dev` first, so that it does not restart the others.
        let _ = self.child.kill();
        let _ = self.child.wait();
        for pid in process::marked(&self.mark) {
            let _ = process::signal(pid, Signal::SIGKILL);
        }
    }
}
