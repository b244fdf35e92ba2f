//! `izar doctor`: checks whether this machine can run its part of a cluster, and whether the
//! cluster is healthy as seen from here. Each check reports what it found and, if something is
//! wrong, what to do.
//!
//! It works with and without a running daemon. It changes nothing, except that it writes a
//! temporary file to the data directory to time fsync, and starts a transient unit to test the units'
//! limits. `machine` checks the machine, `agent` what an agent needs, and `cluster` asks a running
//! controller. The exit status is 1 if a check failed, and 0 if there are only warnings.

mod agent;
mod alarms;
mod cluster;
mod credential;
mod damage;
mod knowledge;
mod limits;
mod machine;
mod master_key;
mod members;
mod objects;
mod outages;
mod providers;
mod reader;
mod routes;
mod secrecy;
mod separation;
mod sites;
mod unit;
mod word_lists;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use izar_admin_types::WithOldNames;
use izar_client::admin::Admin;
use izar_config::Config;
use serde::Serialize;

use crate::{Common, show};

const CONFIG: &str = "/etc/izar/controller.toml";
const AGENT_CONFIG: &str = "/etc/izar/agent.toml";

/// Check this machine and the cluster, and show how to fix problems
#[derive(Debug, Args)]
pub struct Doctor {
    /// Configuration file of the controller, if one runs here
    #[arg(long, default_value = CONFIG)]
    pub config: PathBuf,
    /// Configuration file of the agent, if one runs here
    #[arg(long, default_value = AGENT_CONFIG)]
    pub agent_config: PathBuf,
}

/// The controller's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Daemon {
    Runs(u32),
    Stopped,
    /// The user may not see it.
    Unseen,
}

/// How a check ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Ok,
    /// It works, but should be fixed.
    Warning,
    /// It does not work, or soon will not.
    Failure,
}

/// What a check found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub check: String,
    pub verdict: Verdict,
    pub found: String,
    /// What to do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

impl Finding {
    pub fn ok(check: &str, found: impl Into<String>) -> Self {
        Self {
            check: check.to_owned(),
            verdict: Verdict::Ok,
            found: found.into(),
            fix: None,
        }
    }
    pub fn warning(check: &str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        let (found, fix) = (found.into(), Some(fix.into()));
        Self {
            check: check.to_owned(),
            verdict: Verdict::Warning,
            found,
            fix,
        }
    }
    pub fn failure(check: &str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            verdict: Verdict::Failure,
            ..Self::warning(check, found, fix)
        }
    }
    pub fn is_failure(&self) -> bool {
        self.verdict == Verdict::Failure
    }
}

pub async fn run(doctor: Doctor, common: &Common) -> anyhow::Result<ExitCode> {
    let findings = examine(&doctor, common).await;
    let worst = findings
        .iter()
        .map(|finding| finding.verdict)
        .max()
        .unwrap_or(Verdict::Ok);
    show::print(
        common.json,
        &WithOldNames(serde_json::json!({ "verdict": worst, "findings": findings })),
        |_| human(&findings),
    )?;
    Ok(if worst == Verdict::Failure {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Whether the controller is stopped, so that connecting to its socket would start it.
pub fn stopped(socket: &std::path::Path) -> bool {
    unit::Unit::behind(socket).stopped
}

/// Runs every check that applies here.
pub async fn examine(doctor: &Doctor, common: &Common) -> Vec<Finding> {
    let admin = common.admin();
    let Some(socket) = admin.socket() else {
        return cluster::examine(&admin).await.0;
    };
    let mut findings = vec![machine::clock()];
    let (controller, agent) = (doctor.config.exists(), doctor.agent_config.exists());
    if !controller {
        findings.extend(without_configuration(doctor, socket, agent).await);
    }
    if controller && let Err(hidden) = readable("configuration", &doctor.config) {
        findings.push(hidden);
    } else if controller {
        match Config::load(&doctor.config) {
            Ok(config) => {
                findings.push(Finding::ok(
                    "configuration",
                    format!("{} is valid", doctor.config.display()),
                ));
                let (mut seen, daemon) =
                    cluster::examine(&common.admin_of(&config.admin.socket)).await;
                // Operators also check a server before its first start.
                if daemon == Daemon::Stopped && is_unused(&config.data_dir) {
                    seen.iter_mut()
                        .for_each(|finding| finding.verdict = Verdict::Warning);
                }
                findings.extend(machine::controller(&config, daemon));
                findings.extend(seen);
            }
            Err(error) => {
                let fix = "correct the file; izar-controller --check-config repeats this check";
                findings.push(Finding::failure("configuration", format!("{error:#}"), fix));
            }
        }
    }
    if agent && let Err(hidden) = readable("agent configuration", &doctor.agent_config) {
        findings.push(hidden);
    } else if agent {
        findings.extend(agent::examine(&doctor.agent_config).await);
    }
    for (file, default) in [
        (&doctor.config, CONFIG),
        (&doctor.agent_config, AGENT_CONFIG),
    ] {
        if file != Path::new(default) && !file.exists() {
            let found = format!(
                "{} does not exist, so its checks were left out",
                file.display()
            );
            findings.push(Finding::warning("named file", found, "correct the path"));
        }
    }
    let mut daemons = Vec::new();
    daemons.extend(controller.then_some("izar-controller"));
    daemons.extend(agent.then_some("izar-agent"));
    findings.extend(limits::examine(&daemons).await);
    findings
}

/// There may still be a controller, with its files elsewhere: one of `izar dev`, or one behind
/// `--socket`. If there is nothing at all, a file name is probably wrong.
async fn without_configuration(doctor: &Doctor, path: &Path, agent: bool) -> Vec<Finding> {
    let (admin, config) = (Admin::new(path.to_owned()), doctor.config.display());
    let socket = path.display();
    if cluster::is_there(path).await {
        let found = format!("{config} does not exist; checking the controller behind {socket}");
        let mut findings = vec![Finding::ok("configuration", found)];
        findings.extend(cluster::examine(&admin).await.0);
        return findings;
    }
    if agent {
        return Vec::new();
    }
    let found = format!(
        "neither {config} nor {} exists, and no controller answers at {socket}",
        doctor.agent_config.display()
    );
    let fix = "use --config and --agent-config for the files, or --socket or IZAR_SOCKET for a running controller";
    vec![Finding::failure("configuration", found, fix)]
}

fn is_unused(data_dir: &Path) -> bool {
    match data_dir.read_dir() {
        Ok(entries) => entries
            .flatten()
            .all(|entry| entry.file_name() == "lost+found"),
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Warns if the user may not read a file, which does not mean that the file is wrong.
fn readable(check: &str, path: &Path) -> Result<(), Finding> {
    match std::fs::File::open(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let found = format!("cannot read {}: {error}", path.display());
            Err(Finding::warning(
                check,
                found,
                "run this as root; checks that need this file were skipped",
            ))
        }
        _ => Ok(()),
    }
}

fn human(findings: &[Finding]) -> String {
    let mut out = String::new();
    for Finding {
        check,
        verdict,
        found,
        fix,
    } in findings
    {
        let mark = match verdict {
            Verdict::Ok => "ok",
            Verdict::Warning => "WARNING",
            Verdict::Failure => "FAILURE",
        };
        out += &format!("{mark:<8} {check}: {found}\n");
        if let Some(fix) = fix {
            out += &format!("         {fix}\n");
        }
    }
    let count = |verdict| {
        findings
            .iter()
            .filter(|finding| finding.verdict == verdict)
            .count()
    };
    let (failures, warnings) = (count(Verdict::Failure), count(Verdict::Warning));
    out + &match (failures, warnings) {
        (0, 0) => format!("all {} checks passed\n", findings.len()),
        _ => format!(
            "{} checks: {failures} failed, {warnings} with warnings\n",
            findings.len()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_stand_out_and_have_a_fix() {
        let findings = [
            Finding::ok("disk", "100 GB are free"),
            Finding::failure("quorum", "no leader", "start them"),
        ];
        let text = human(&findings);
        assert_eq!(
            text,
            "ok       disk: 100 GB are free\nFAILURE  quorum: no leader\n         start them\n2 checks: 1 failed, 0 with warnings\n"
        );
        assert!(Verdict::Failure > Verdict::Warning && Verdict::Warning > Verdict::Ok);
    }
}
