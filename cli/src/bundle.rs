//! `izar support-bundle`: one archive with everything that helps to diagnose a cluster remotely:
//! the doctor's findings, status and listings, metrics, configuration, recent journal entries, and
//! what happened to failed requests.
//!
//! It never contains a prompt, an answer or a key. None of the sources has any, and `redact` also
//! removes whatever looks like a secret, in case a person put one into a configuration or a script
//! logged one. A bundle is usually made when something is broken, so a source that cannot be read
//! is an entry in the archive, not an error.

use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use izar_client::admin::{Admin, escape};
use izar_common::clock::wall_ms;
use izar_config::Config;
use serde_json::{Value, json};

use crate::doctor::{self, Doctor};
use crate::{Common, show};
use izar_terminal::redact::redact;

/// Folder in the archive that holds all files.
const FOLDER: &str = "izar-support";
/// Only the newest failed and abandoned requests are explained.
const EXPLAINED: usize = 20;
/// Turns in the listing: a few minutes of a busy cluster.
const TURNS: usize = 500;
/// Journal lines: some hours of a quiet node.
const JOURNAL_LINES: usize = 5000;

/// Collect diagnostics into one archive, without prompts, answers or keys
#[derive(Debug, Args)]
pub struct Bundle {
    /// Archive to create, a .tar.gz; an existing file is not overwritten
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    #[command(flatten)]
    doctor: Doctor,
}

pub async fn run(bundle: Bundle, common: &Common) -> anyhow::Result<()> {
    let mut files = vec![
        ("about.txt".to_owned(), about()),
        ("journal.txt".to_owned(), journal()),
    ];
    let findings = doctor::examine(&bundle.doctor, common).await;
    files.push((
        "doctor.json".into(),
        pretty(&json!({ "findings": findings })),
    ));
    for path in [&bundle.doctor.config, &bundle.doctor.agent_config] {
        let name = path
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        if path.exists() {
            files.push((
                format!("config/{name}"),
                or_error(std::fs::read_to_string(path).map_err(Into::into)),
            ));
        }
    }
    let config = Config::load(&bundle.doctor.config).ok();
    let admin = match &config {
        Some(config) => common.admin_of(&config.admin.socket),
        None => common.admin(),
    };
    if admin.socket().is_some_and(doctor::stopped) {
        let reason = "The controller is stopped. Listings and metrics are missing, because asking for them would start it.\n";
        files.push(("stopped.txt".into(), reason.to_owned()));
    } else {
        files.extend(listings(&admin).await);
        files.push(("metrics.txt".into(), or_error(admin.metrics().await)));
    }
    let names: Vec<String> = files.iter().map(|(name, _)| name.clone()).collect();
    let files: Vec<_> = files
        .into_iter()
        .map(|(name, text)| (name, redact(&text).into_bytes()))
        .collect();
    let bytes = write(&bundle.to, &files)?;
    let made = json!({ "bundle": bundle.to, "bytes": bytes, "files": names });
    show::print(common.json, &made, |_| {
        let size = show::bytes(bytes);
        format!(
            "{} ({size}): {}\nReview it before you share it.\n",
            bundle.to.display(),
            names.join(" ")
        )
    })
}

/// Writes the archive; returns its size.
fn write(path: &Path, files: &[(String, Vec<u8>)]) -> anyhow::Result<u64> {
    let shown = || format!("write {}", path.display());
    let file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .with_context(shown)?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_mtime(wall_ms() / 1000);
        header.set_size(content.len() as u64);
        archive
            .append_data(&mut header, format!("{FOLDER}/{name}"), &content[..])
            .with_context(shown)?;
    }
    let file = archive
        .into_inner()
        .and_then(GzEncoder::finish)
        .with_context(shown)?;
    file.sync_all().with_context(shown)?;
    Ok(file.metadata().with_context(shown)?.len())
}

fn about() -> String {
    let run = |program: &str, arguments: &[&str]| command(Command::new(program).args(arguments));
    let os = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    format!(
        "izar {}\nat {} UTC\n{}{os}{}{}",
        env!("CARGO_PKG_VERSION"),
        show::time(wall_ms()),
        run("uname", &["-srvm"]),
        run("df", &["-h"]),
        run("free", &["-m"]),
    )
}

/// Recent journal entries, from the namespace that the units log to and from the units themselves.
fn journal() -> String {
    let lines = JOURNAL_LINES.to_string();
    let common = ["--no-pager", "--output=short-iso", "--lines", &lines];
    let namespace = command(
        Command::new("journalctl")
            .arg("--namespace=izar")
            .args(common),
    );
    let units = command(
        Command::new("journalctl")
            .args(["--unit=izar-*"])
            .args(common),
    );
    format!("== namespace izar\n{namespace}== units izar-*\n{units}")
}

/// Everything that a command prints, or why it did not run.
fn command(command: &mut Command) -> String {
    match command.output() {
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout);
            let errors = String::from_utf8_lossy(&output.stderr);
            format!("{text}{errors}")
        }
        Err(error) => format!("{}: {error}\n", command.get_program().to_string_lossy()),
    }
}

/// The controller's listings, as JSON.
async fn listings(admin: &Admin) -> Vec<(String, String)> {
    let mut files = Vec::new();
    let turns = format!("/v1/turns?stale=true&limit={TURNS}");
    for (name, path) in [
        ("status", "/v1/status"),
        ("agents", "/v1/agents?stale=true"),
        ("deployments", "/v1/deployments?stale=true"),
        ("models", "/v1/models?stale=true"),
        ("requests", "/v1/requests"),
        ("turns", &turns),
    ] {
        let answer = admin.get::<Value>(path).await;
        if let (Ok(answer), "turns") = (&answer, name) {
            files.extend(explained(admin, answer).await);
        }
        files.push((
            format!("{name}.json"),
            or_error(answer.map(|answer| pretty(&answer))),
        ));
    }
    files
}

/// What happened to the newest failed and abandoned requests.
async fn explained(admin: &Admin, turns: &Value) -> Vec<(String, String)> {
    let mut files = Vec::new();
    for id in failed(turns) {
        let answer = admin
            .get::<Value>(&format!("/v1/requests/{}", escape(&id)))
            .await;
        files.push((
            format!("explained/{id}.json"),
            or_error(answer.map(|answer| pretty(&answer))),
        ));
    }
    files
}

fn failed(turns: &Value) -> Vec<String> {
    let has_failed = |turn: &&Value| {
        ["failed", "abandoned"]
            .iter()
            .any(|outcome| turn["outcome"] == *outcome)
    };
    let turns = turns["turns"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(has_failed);
    turns
        .filter_map(|turn| turn["turn"].as_str().map(str::to_owned))
        .take(EXPLAINED)
        .collect()
}

fn pretty(value: &Value) -> String {
    format!("{value:#}\n")
}

fn or_error(text: anyhow::Result<String>) -> String {
    text.unwrap_or_else(|error| format!("not available: {error:#}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_and_abandoned_requests_are_explained() {
        let turn = |id: &str, outcome: &str| json!({ "turn": id, "outcome": outcome });
        let turns = json!({ "turns": [turn("a", "finished"), turn("b", "failed"), turn("c", "abandoned")] });
        assert_eq!(failed(&turns), ["b", "c"]);
    }
}
