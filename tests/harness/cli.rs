//! Runs `izar` as an operator does, and parses its `--json` output.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::waiting;

/// The result of running a program.
#[derive(Debug)]
pub struct Output {
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

/// Runs one of our programs and waits for it.
pub fn run(program: &str, arguments: &[&str]) -> Output {
    run_in(program, arguments, &[])
}

/// Like [`run`], with additional environment variables.
pub fn run_in(program: &str, arguments: &[&str], environment: &[(String, String)]) -> Output {
    let mut command = Command::new(crate::binaries::path(program));
    command
        .args(arguments)
        .stdin(std::process::Stdio::null())
        .envs(environment.iter().cloned());
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("run {program}: {error}"));
    Output {
        success: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Runs a daemon that must refuse to start, and returns its output. Panics if it keeps running.
pub fn refused_start(program: &str, arguments: &[&str]) -> String {
    let mut child = Command::new(crate::binaries::path(program))
        .args(arguments)
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("run {program}: {error}"));
    let begin = Instant::now();
    while child.try_wait().expect("a child can be asked").is_none() {
        if begin.elapsed() > waiting::HANG_LIMIT {
            let _ = child.kill();
            let output = child.wait_with_output().expect("a killed child ends");
            panic!(
                "{program} {arguments:?} started: {}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let output = child.wait_with_output().expect("an ended child has output");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        !output.status.success(),
        "{program} {arguments:?} ended well: {said}"
    );
    said
}

/// A controller's admin socket, used through `izar`.
#[derive(Debug, Clone)]
pub struct Admin {
    socket: String,
}

/// A turn as `izar turns list --json` prints it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
pub struct Turn {
    /// The request's `X-Request-Id`.
    #[serde(rename = "turn")]
    pub id: String,
    /// `running`, or how it ended: `finished`, `cancelled`, `failed`, `abandoned`.
    pub outcome: String,
    pub finish: Option<String>,
    pub reason: Option<String>,
    /// The controller that received the request.
    pub node: String,
    pub deployment: String,
    pub stream: bool,
    pub prompt_tokens: u64,
    pub completion_tokens: u64,
}

impl Admin {
    pub fn new(socket: &Path) -> Self {
        Self {
            socket: socket.to_str().expect("our paths are UTF-8").to_owned(),
        }
    }

    /// Runs `izar --socket S ARGUMENTS`.
    pub fn run(&self, arguments: &[&str]) -> Output {
        let mut all = vec!["--socket", self.socket.as_str()];
        all.extend(arguments);
        run("izar", &all)
    }

    /// Runs `izar --socket S ARGUMENTS --json`. Returns the parsed output, or an error with what it
    /// printed.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        let mut all = arguments.to_vec();
        all.push("--json");
        let output = self.run(&all);
        if !output.success {
            bail!("izar {}: {}", arguments.join(" "), output.stderr.trim());
        }
        serde_json::from_str(&output.stdout)
            .with_context(|| format!("izar {}: {}", arguments.join(" "), output.stdout))
    }

    pub fn status(&self) -> Result<Value> {
        self.json(&["status"])
    }

    /// Waits until this controller knows a leader, and returns its name.
    pub fn wait_leader(&self) -> String {
        waiting::until("a leader", || {
            let status = self.status()?;
            let leader = status["leader"].as_str().context("there is none")?;
            Ok(leader.to_owned())
        })
    }

    /// Creates an API key and returns it.
    pub fn create_key(&self, more: &[&str]) -> Result<String> {
        let mut arguments = vec!["keys", "create"];
        arguments.extend(more);
        let answer = self.json(&arguments)?;
        let key = answer["key"]
            .as_str()
            .with_context(|| format!("no `key` in {answer}"))?;
        Ok(key.to_owned())
    }

    /// Imports the echo model with its own timing, in milliseconds, and deploys it under the same
    /// name.
    pub fn deploy_echo(&self, name: &str, replicas: usize, first_ms: u64, next_ms: u64) {
        let first = first_ms.to_string();
        let next = next_ms.to_string();
        let replicas = replicas.to_string();
        let import = [
            "models",
            "import",
            "--echo",
            "--name",
            name,
            "--first-ms",
            &first,
            "--next-ms",
            &next,
        ];
        self.json(&import).expect("the echo model can be imported");
        let deploy = ["models", "deploy", name, "--replicas", &replicas];
        self.json(&deploy)
            .expect("an imported model can be deployed");
    }

    /// Waits until this controller reports exactly this many ready replicas of a deployment.
    pub fn wait_ready(&self, deployment: &str, replicas: u64) {
        waiting::until("ready replicas", || {
            let ready = self.ready_replicas(deployment)?;
            ensure!(
                ready == replicas,
                "{ready} of {replicas} replicas of {deployment} are ready"
            );
            Ok(())
        });
    }

    /// Returns how many replicas of a deployment this controller reports as ready; 0 if it does not
    /// know the deployment.
    pub fn ready_replicas(&self, deployment: &str) -> Result<u64> {
        let status = self.status()?;
        let found = status["deployments"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|d| d["name"] == deployment);
        Ok(found.and_then(|d| d["ready"].as_u64()).unwrap_or(0))
    }

    /// Waits until at least `count` requests on this controller have reached a hold at `tokens`.
    pub fn wait_held(&self, count: usize, tokens: u64) {
        waiting::until("answers to reach their hold", || {
            let held = self.held_requests(tokens)?;
            ensure!(held >= count, "{held} of {count} have {tokens} tokens");
            Ok(())
        });
    }

    /// Returns how many requests this controller is answering that have at least this many tokens.
    pub fn held_requests(&self, tokens: u64) -> Result<usize> {
        let listed = self.json(&["requests", "list"])?;
        let requests = listed["requests"].as_array().into_iter().flatten();
        let answering = requests.filter(|request| request["state"] == "answering");
        let held = answering.filter(|request| request["tokens"].as_u64() >= Some(tokens));
        Ok(held.count())
    }

    /// Returns every turn that this controller knows.
    pub fn turns(&self) -> Result<Vec<Turn>> {
        // More than any story creates.
        let mut answer = self.json(&["turns", "list", "--limit", "5000"])?;
        Ok(serde_json::from_value(answer["turns"].take())?)
    }

    /// Returns the turns by id; fails if one is listed twice.
    pub fn turns_by_id(&self) -> Result<BTreeMap<String, Turn>> {
        let mut by_id = BTreeMap::new();
        for turn in self.turns()? {
            let id = turn.id.clone();
            ensure!(
                by_id.insert(id.clone(), turn).is_none(),
                "turn {id} is recorded twice"
            );
        }
        Ok(by_id)
    }
}
