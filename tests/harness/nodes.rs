//! Runs daemons without `izar dev`: certificates from `izar pki`, configuration files, and
//! processes that a story starts, stops and connects through relays.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use nix::sys::signal::Signal;

use crate::cli::{self, Admin};
use crate::client::Client;
use crate::hold::{self, Hold};
use crate::journal::Journal;
use crate::manager::Manager;
use crate::ports::Port;
use crate::relay::Relay;
use crate::{logs, process, waiting};

/// The cluster name that this module uses.
pub const CLUSTER: &str = "story";
const SITE: &str = "local";

/// The name of the folder with the holds.
const HOLDS: &str = "holds";

/// A site whose processes the story starts one by one.
#[derive(Debug)]
pub struct Site {
    folder: tempfile::TempDir,
    controllers: Vec<Place>,
    /// A relay for every controller's QUIC socket, if the story uses relays.
    pub relays: Vec<Relay>,
    running: BTreeMap<String, Child>,
    mark: String,
    level: &'static str,
}

/// A controller's QUIC addresses.
#[derive(Debug)]
struct Place {
    listen: Port,
    /// The address that other nodes use: its relay's, or its own.
    reached: SocketAddr,
}

impl Site {
    /// Writes certificates, secrets and configurations for controllers `c1`, `c2`, … If `relayed`,
    /// nodes reach each other only through relays that record all traffic.
    pub fn new(controllers: usize, relayed: bool) -> Self {
        Self::with_log_level(controllers, relayed, "info")
    }

    /// Like [`Site::new`], with another log level for the daemons.
    pub fn with_log_level(controllers: usize, relayed: bool, level: &'static str) -> Self {
        let folder = tempfile::Builder::new()
            .prefix("izar-")
            .tempdir()
            .expect("a temporary folder can be made");
        let mut site = Self {
            folder,
            controllers: Vec::new(),
            relays: Vec::new(),
            running: BTreeMap::new(),
            mark: process::new_mark(),
            level,
        };
        for i in 1..=controllers {
            let listen = Port::reserve();
            let mut reached = listen.address;
            if relayed {
                let relay = Relay::udp(&format!("quic of c{i}"), listen.address);
                reached = relay.address;
                site.relays.push(relay);
            }
            site.controllers.push(Place { listen, reached });
        }
        make_ca(&site.pki(), CLUSTER);
        issue_server(&site.pki(), "api", &site.pki());
        write_secret(&site.path("pepper"));
        write_secret(&site.path("master.key"));
        std::fs::create_dir(site.logs()).expect("the folder is ours");
        for i in 1..=controllers {
            let node = format!("c{i}");
            issue(&site.pki(), "controller", &node, &site.pki());
            let text = site.controller_config(&node, i - 1);
            std::fs::write(site.config(&node), text).expect("the folder is ours");
        }
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
    /// The folder of the private CA: `ca.pem`, and a certificate and key for each node.
    pub fn pki(&self) -> PathBuf {
        self.path("pki")
    }
    pub fn logs(&self) -> PathBuf {
        self.path("logs")
    }
    pub fn config(&self, node: &str) -> PathBuf {
        self.path(&format!("{node}.toml"))
    }
    pub fn data(&self, node: &str) -> PathBuf {
        self.path(&format!("{node}-data"))
    }
    /// The address of a controller's QUIC socket itself, without any relay.
    pub fn quic(&self, controller: usize) -> SocketAddr {
        self.controllers[controller - 1].listen.address
    }

    fn controller_config(&self, node: &str, index: usize) -> String {
        let folder = self.folder.path().display();
        let listen = self.controllers[index].listen.address;
        let level = self.level;
        let mut text = format!(
            r#"cluster = "{CLUSTER}"
site = "{SITE}"
node = "{node}"
data_dir = "{folder}/{node}-data"

[tls]
ca = "{folder}/pki/ca.pem"
cert = "{folder}/pki/{node}.pem"
key = "{folder}/pki/{node}.key"

[quic]
listen = "{listen}"

[api]
listen = "127.0.0.1:0"
cert = "{folder}/pki/api.pem"
key = "{folder}/pki/api.key"
plaintext_listen = "127.0.0.1:0"
metrics_token_sha256 = "b8d2d3c2f6a82188189b321678c8e7598d6e778cc11ce9f197e21357e82e96cd"

[admin]
socket = "{folder}/{node}.sock"

[secrets]
pepper = "{folder}/pepper"
master_key = "{folder}/master.key"

[log]
level = "{level}"
"#
        );
        for (i, place) in self.controllers.iter().enumerate() {
            let id = i + 1;
            let reached = place.reached;
            text +=
                &format!("\n[[members]]\nid = {id}\nnode = \"c{id}\"\naddress = \"{reached}\"\n");
        }
        text
    }

    /// Issues a certificate for an agent and writes its configuration.
    pub fn write_agent(&self, node: &str) {
        issue(&self.pki(), "agent", node, &self.pki());
        self.write_agent_config(node, &self.pki());
    }

    /// Writes an agent's configuration with certificates from another folder.
    pub fn write_agent_config(&self, node: &str, certificates: &Path) {
        let folder = self.folder.path().display();
        let certificates = certificates.display();
        let controllers: Vec<String> = self
            .controllers
            .iter()
            .map(|place| format!("\"{}\"", place.reached))
            .collect();
        let text = format!(
            r#"cluster = "{CLUSTER}"
site = "{SITE}"
node = "{node}"
data_dir = "{folder}/{node}-data"
controllers = [{}]

[tls]
ca = "{certificates}/ca.pem"
cert = "{certificates}/{node}.pem"
key = "{certificates}/{node}.key"

[log]
level = "{level}"
"#,
            controllers.join(", "),
            level = self.level
        );
        std::fs::write(self.config(node), text).expect("the folder is ours");
    }

    /// Starts every controller and waits until each knows a leader.
    pub fn start_controllers(&mut self) {
        for i in 1..=self.controllers.len() {
            self.start("izar-controller", &format!("c{i}"));
        }
        for i in 1..=self.controllers.len() {
            self.wait_led(i);
        }
    }

    /// Waits until a controller knows a leader.
    pub fn wait_led(&mut self, controller: usize) {
        let node = format!("c{controller}");
        waiting::until("a leader", || {
            let child = self.running.get_mut(&node).context("not started")?;
            if let Some(status) = child.try_wait()? {
                panic!(
                    "{node} ended with {status}:\n{}",
                    logs::excerpt(&self.logs())
                );
            }
            let status = self.admin(controller).status()?;
            ensure!(status["leader"].is_string(), "{node} knows no leader");
            Ok(())
        });
    }

    /// Starts a node's daemon with the configuration that was written for it.
    pub fn start(&mut self, program: &str, node: &str) {
        let mut command = Command::new(crate::binaries::path(program));
        command.stdin(Stdio::null());
        self.spawn(command, node);
    }

    /// Like [`Site::start`], with an environment variable that its workers inherit.
    pub fn start_with(&mut self, program: &str, node: &str, name: &str, value: &str) {
        let mut command = Command::new(crate::binaries::path(program));
        command.stdin(Stdio::null()).env(name, value);
        self.spawn(command, node);
    }

    /// Like [`Site::start`], in a shell that first runs `script`.
    pub fn start_after(&mut self, script: &str, stdin: Stdio, program: &str, node: &str) {
        let mut command = Command::new("sh");
        command
            .arg("-ec")
            .arg(format!(r#"{script}; exec "$0" "$@""#));
        command.arg(crate::binaries::path(program)).stdin(stdin);
        self.spawn(command, node);
    }

    /// Like [`Site::start`], as a child of a service manager.
    pub fn start_under(&mut self, manager: &Manager, program: &str, node: &str) {
        self.spawn(manager.command(&crate::binaries::path(program)), node);
    }

    /// Like [`Site::start`], with a journal for its records. An agent's data may be placed on a
    /// nearly full disk.
    pub fn start_with_journal(&mut self, journal: &Journal, program: &str, node: &str, full: bool) {
        let disk = full.then(|| self.path(&format!("{node}-data")));
        self.spawn(
            journal.command(&crate::binaries::path(program), disk.as_deref()),
            node,
        );
    }

    fn spawn(&mut self, mut command: Command, node: &str) {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.logs().join(format!("{node}.log")));
        let log = log.expect("the folder is ours");
        let child = command
            .arg("--config")
            .arg(self.config(node))
            .current_dir(self.folder.path())
            .env(process::MARK, &self.mark)
            .env(hold::VARIABLE, self.path(HOLDS))
            .env_remove("JOURNAL_STREAM")
            .env("IZAR_FAKE_NVML", self.path(&format!("{node}.gpus")))
            .stdout(log.try_clone().expect("a file has two ends"))
            .stderr(log)
            .spawn()
            .expect("our programs run");
        self.running.insert(node.to_owned(), child);
    }

    /// Writes an agent's certificate and configuration, and starts it.
    pub fn start_agent(&mut self, node: &str) {
        self.write_agent(node);
        self.start("izar-agent", node);
    }

    /// Holds every answer of an echo deployment after this many tokens.
    pub fn hold(&self, deployment: &str, tokens: u64) -> Hold {
        Hold::new(&self.path(HOLDS), deployment, tokens)
    }

    pub fn admin(&self, controller: usize) -> Admin {
        Admin::new(&self.path(&format!("c{controller}.sock")))
    }
    /// A client of a controller's HTTPS listener.
    pub fn client(&self, controller: usize, key: Option<&str>) -> Client {
        self.client_of(controller, "endpoint", key)
    }
    /// A client of a controller's plaintext listener.
    pub fn plaintext_client(&self, controller: usize, key: Option<&str>) -> Client {
        self.client_of(controller, "plaintext_endpoint", key)
    }
    fn client_of(&self, controller: usize, listener: &str, key: Option<&str>) -> Client {
        let status = self
            .admin(controller)
            .status()
            .expect("the controller runs");
        let endpoint = status["api"][listener]
            .as_str()
            .expect("the controller has this listener");
        Client::new(endpoint, &self.pki().join("ca.pem"), key)
            .expect("a controller's own endpoint works")
    }

    /// Stops a node as `systemctl stop` does, and checks its exit status.
    pub fn stop(&mut self, node: &str) {
        let mut child = self.running.remove(node).expect("the story started it");
        process::signal(child.id(), Signal::SIGTERM)
            .unwrap_or_else(|error| panic!("stop {node}: {error}"));
        waiting::until_true("the daemon to end", || {
            child.try_wait().is_ok_and(|s| s.is_some())
        });
        let status = child.wait().expect("it has ended");
        assert!(
            status.success(),
            "{node} ended with {status}:\n{}",
            logs::excerpt(&self.logs())
        );
    }

    /// Waits until a node exits by itself, and returns whether it succeeded.
    pub fn wait_ended(&mut self, node: &str) -> bool {
        let mut child = self.running.remove(node).expect("the story started it");
        waiting::until("the daemon to end by itself", || {
            child.try_wait()?.context("it runs")
        })
        .success()
    }

    /// Kills a node as a power cut would.
    pub fn kill(&mut self, node: &str) {
        self.end(node, Signal::SIGKILL);
    }

    /// Ends a node as its own `abort` or a watchdog does.
    pub fn abort(&mut self, node: &str) {
        self.end(node, Signal::SIGABRT);
    }

    fn end(&mut self, node: &str, by: Signal) {
        let mut child = self.running.remove(node).expect("the story started it");
        process::signal(child.id(), by).unwrap_or_else(|error| panic!("end {node}: {error}"));
        waiting::until_true("the daemon to end", || !process::runs(child.id()));
        // A debugger that holds one of its threads may have collected the exit status first.
        let _ = child.wait();
    }

    /// The process id of a running node.
    pub fn pid(&self, node: &str) -> u32 {
        self.running[node].id()
    }

    /// Replaces text in a node's configuration; panics if the text is not there.
    pub fn edit_config(&self, node: &str, from: &str, to: &str) {
        let text = std::fs::read_to_string(self.config(node)).expect("it was written");
        assert!(
            text.contains(from),
            "{from} is not in the configuration of {node}"
        );
        std::fs::write(self.config(node), text.replace(from, to)).expect("the folder is ours");
    }

    /// Makes the group decide this many commands of four kilobytes each: notes about backups with
    /// the longest possible names.
    pub fn note_backups(&self, controller: usize, count: usize) {
        const AT_ONCE: usize = 8;
        let socket = self.path(&format!("c{controller}.sock"));
        let place = "x".repeat(4 << 10);
        let body = format!(r#"{{"taken_ms": 1, "applied": 1, "kept_as": "{place}"}}"#);
        let head = "POST /v1/backup HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length:";
        let request = format!("{head} {}\r\n\r\n{body}", body.len());
        let note = || {
            let mut stream = UnixStream::connect(&socket).expect("the controller runs");
            let mut answer = String::new();
            let asked = stream
                .write_all(request.as_bytes())
                .and_then(|()| stream.read_to_string(&mut answer));
            assert!(
                asked.is_ok() && answer.starts_with("HTTP/1.1 200"),
                "{asked:?}: {answer}"
            );
        };
        std::thread::scope(|scope| {
            for lane in 0..AT_ONCE {
                let note = &note;
                scope.spawn(move || (lane..count).step_by(AT_ONCE).for_each(|_| note()));
            }
        });
    }

    /// Stops everything, agents first; checks that no process is left, and the logs.
    pub fn finish(mut self, expected: &[&str]) {
        let nodes: Vec<String> = self.running.keys().cloned().collect();
        for node in nodes {
            self.stop(&node);
        }
        let left: Vec<String> = process::marked(&self.mark)
            .into_iter()
            .map(process::command_line)
            .collect();
        assert_eq!(left, [] as [String; 0], "processes outlive their daemons");
        logs::check(&self.logs(), expected);
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("logs:\n{}", logs::excerpt(&self.logs()));
        }
        for child in self.running.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
        for pid in process::marked(&self.mark) {
            let _ = process::signal(pid, Signal::SIGKILL);
        }
    }
}

/// Creates a private CA in a folder.
pub fn make_ca(folder: &Path, cluster: &str) {
    let folder = folder.to_str().expect("our paths are UTF-8");
    izar(&["pki", "init", "--dir", folder, "--cluster", cluster]);
}

/// Issues a node's certificate: writes `<node>.pem` and `<node>.key` to `out`.
pub fn issue(ca: &Path, role: &str, node: &str, out: &Path) {
    issue_of(CLUSTER, ca, role, node, out);
}

/// Like [`issue`], for another cluster.
pub fn issue_of(cluster: &str, ca: &Path, role: &str, node: &str, out: &Path) {
    let ca = ca.to_str().expect("our paths are UTF-8");
    let out = out.to_str().expect("our paths are UTF-8");
    let node_of = [
        "--cluster",
        cluster,
        "--site",
        SITE,
        "--role",
        role,
        "--node",
        node,
    ];
    let mut arguments = vec![
        "pki",
        "issue",
        "--dir",
        ca,
        "--out",
        out,
        "--host",
        "127.0.0.1",
    ];
    arguments.extend(node_of);
    izar(&arguments);
}

/// Issues a certificate for an API listener.
pub fn issue_server(ca: &Path, name: &str, out: &Path) {
    let ca = ca.to_str().expect("our paths are UTF-8");
    let out = out.to_str().expect("our paths are UTF-8");
    let hosts = ["--host", "127.0.0.1", "--host", "localhost"];
    let mut arguments = vec![
        "pki",
        "issue",
        "--dir",
        ca,
        "--out",
        out,
        "--cluster",
        CLUSTER,
    ];
    arguments.extend(["--role", "api", "--node", name].iter().chain(&hosts));
    izar(&arguments);
}

fn izar(arguments: &[&str]) {
    let output = cli::run("izar", arguments);
    assert!(
        output.success,
        "izar {}: {}",
        arguments.join(" "),
        output.stderr
    );
}

/// Writes 32 random bytes as hexadecimal digits to a file that only its owner can read.
pub fn write_secret(path: &Path) {
    let bytes: [u8; 32] = rand::random();
    let digits: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
    let mut options = std::fs::OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .expect("the folder is ours");
    file.write_all(digits.as_bytes())
        .expect("a small file can be written");
}
