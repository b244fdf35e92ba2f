//! An S3-compatible store for stories: moto in a separate process, over HTTPS with a certificate
//! from the story's CA. It checks signatures and permissions, and can list a bucket's content.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use serde_json::Value;

use crate::cli::{self, Output};
use crate::python;

/// A running store. Its user may use the bucket `backups`, but not `foreign`.
#[derive(Debug)]
pub struct Store {
    child: Child,
    orders: ChildStdin,
    answers: BufReader<ChildStdout>,
    port: u64,
    key_id: String,
    secret: String,
    ca: String,
}

impl Store {
    /// Starts a store with the certificate `api` from a folder.
    pub fn start(pki: &Path) -> Self {
        let mut child = Command::new(python::interpreter())
            .args(["-c", include_str!("store.py")])
            .args(["api.pem", "api.key", "ca.pem"].map(|name| pki.join(name)))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the interpreter was just seen to work");
        let orders = child.stdin.take().expect("piped");
        let answers = child.stdout.take().expect("piped");
        let ca = pki
            .join("ca.pem")
            .to_str()
            .expect("our paths are UTF-8")
            .to_owned();
        let key_id = String::new();
        let secret = String::new();
        let mut store = Self {
            child,
            orders,
            answers: BufReader::new(answers),
            port: 0,
            key_id,
            secret,
            ca,
        };
        let known = store.answer();
        let text = |name: &str| {
            known[name]
                .as_str()
                .expect("the store names its user's key")
                .to_owned()
        };
        store.port = known["port"].as_u64().expect("a port");
        store.key_id = text("key_id");
        store.secret = text("secret");
        store
    }

    fn answer(&mut self) -> Value {
        let mut line = String::new();
        self.answers
            .read_line(&mut line)
            .expect("the store's output is readable");
        serde_json::from_str(&line)
            .unwrap_or_else(|error| panic!("the store said `{line}`: {error}"))
    }

    /// The content of a bucket: `objects`, their names; `uploads`, the number of unfinished
    /// uploads.
    pub fn look(&mut self, bucket: &str) -> Value {
        writeln!(self.orders, "{bucket}").expect("the store listens");
        self.answer()
    }

    /// The environment in which `izar` finds the store.
    pub fn environment(&self) -> Vec<(String, String)> {
        [
            (
                "AWS_ENDPOINT_URL",
                format!("https://127.0.0.1:{}", self.port),
            ),
            ("AWS_ACCESS_KEY_ID", self.key_id.clone()),
            ("AWS_SECRET_ACCESS_KEY", self.secret.clone()),
            ("SSL_CERT_FILE", self.ca.clone()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into()
    }

    /// Runs `izar ARGUMENTS --json` in that environment. Variables in `other` take precedence.
    pub fn izar(&self, arguments: &[&str], other: &[(&str, &str)]) -> Output {
        let other = other
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let environment: Vec<(String, String)> =
            self.environment().into_iter().chain(other).collect();
        cli::run_in("izar", &[arguments, &["--json"]].concat(), &environment)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
