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
mod systemd;
mod word_lists;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use izar_client::admin::AdminClient;
use izar_config::Config;
use serde::Serialize;

use crate::{GlobalArgs, show};

const DEFAULT_CONTROLLER_CONFIG_PATH: &str = "/etc/izar/controller.toml";
const DEFAULT_AGENT_CONFIG_PATH: &str = "/etc/izar/agent.toml";

/// Check this machine and the cluster, and show how to fix problems
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Configuration file of the controller, if one runs here
    #[arg(long, default_value = DEFAULT_CONTROLLER_CONFIG_PATH)]
    pub config: PathBuf,
    /// Configuration file of the agent, if one runs here
    #[arg(long, default_value = DEFAULT_AGENT_CONFIG_PATH)]
    pub agent_config: PathBuf,
}

/// The state of the controller's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControllerProcessState {
    Running(u32),
    Stopped,
    /// The process is not visible to this user, or runs on another machine.
    Unknown,
}

/// How a check ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DoctorVerdict {
    Ok,
    /// It works, but should be fixed.
    Warning,
    /// It does not work, or soon will not.
    Failure,
}

/// What a check found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DoctorFinding {
    pub check: String,
    pub verdict: DoctorVerdict,
    pub found: String,
    /// What to do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

impl DoctorFinding {
    pub fn ok(check: &str, found: impl Into<String>) -> Self {
        Self {
            check: check.to_owned(),
            verdict: DoctorVerdict::Ok,
            found: found.into(),
            fix: None,
        }
    }
    pub fn warning(check: &str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        let found = found.into();
        let fix = Some(fix.into());
        Self {
            check: check.to_owned(),
            verdict: DoctorVerdict::Warning,
            found,
            fix,
        }
    }
    pub fn failure(check: &str, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            verdict: DoctorVerdict::Failure,
            ..Self::warning(check, found, fix)
        }
    }
    pub fn is_failure(&self) -> bool {
        self.verdict == DoctorVerdict::Failure
    }
}

pub async fn run(args: DoctorArgs, globals: &GlobalArgs) -> anyhow::Result<ExitCode> {
    let findings = run_checks(&args, globals).await;
    let worst = findings
        .iter()
        .map(|finding| finding.verdict)
        .max()
        .unwrap_or(DoctorVerdict::Ok);
    show::print(
        globals.json,
        &serde_json::json!({ "verdict": worst, "findings": findings }),
        |_| format_findings(&findings),
    )?;
    Ok(if worst == DoctorVerdict::Failure {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Whether the controller is stopped, so that connecting to its socket would start it.
pub fn is_controller_stopped(socket: &std::path::Path) -> bool {
    systemd::SystemdUnitState::for_socket(socket).is_stopped
}

/// Runs every check that applies here.
pub async fn run_checks(args: &DoctorArgs, globals: &GlobalArgs) -> Vec<DoctorFinding> {
    let admin = globals.admin();
    let Some(socket) = admin.socket() else {
        return cluster::run_checks(&admin).await.0;
    };
    let mut findings = vec![machine::check_clock()];
    let has_controller = args.config.exists();
    let has_agent = args.agent_config.exists();
    if !has_controller {
        findings.extend(check_without_config(args, socket, has_agent).await);
    }
    if has_controller && let Err(unreadable) = check_readable("configuration", &args.config) {
        findings.push(unreadable);
    } else if has_controller {
        match Config::load(&args.config) {
            Ok(config) => {
                findings.push(DoctorFinding::ok(
                    "configuration",
                    format!("{} is valid", args.config.display()),
                ));
                let (mut cluster_findings, process_state) =
                    cluster::run_checks(&globals.admin_with_default_socket(&config.admin.socket))
                        .await;
                // Operators also check a server before its first start.
                if process_state == ControllerProcessState::Stopped && is_unused(&config.data_dir) {
                    cluster_findings
                        .iter_mut()
                        .for_each(|finding| finding.verdict = DoctorVerdict::Warning);
                }
                findings.extend(machine::run_controller_checks(&config, process_state));
                findings.extend(cluster_findings);
            }
            Err(error) => {
                let fix = "correct the file; izar-controller --check-config repeats this check";
                findings.push(DoctorFinding::failure(
                    "configuration",
                    format!("{error:#}"),
                    fix,
                ));
            }
        }
    }
    if has_agent && let Err(unreadable) = check_readable("agent configuration", &args.agent_config)
    {
        findings.push(unreadable);
    } else if has_agent {
        findings.extend(agent::run_checks(&args.agent_config).await);
    }
    for (file, default) in [
        (&args.config, DEFAULT_CONTROLLER_CONFIG_PATH),
        (&args.agent_config, DEFAULT_AGENT_CONFIG_PATH),
    ] {
        if file != Path::new(default) && !file.exists() {
            let found = format!(
                "{} does not exist, so its checks were left out",
                file.display()
            );
            findings.push(DoctorFinding::warning(
                "named file",
                found,
                "correct the path",
            ));
        }
    }
    let mut daemons = Vec::new();
    daemons.extend(has_controller.then_some("izar-controller"));
    daemons.extend(has_agent.then_some("izar-agent"));
    findings.extend(limits::run_checks(&daemons).await);
    findings
}

/// The checks for a machine without a controller's configuration file. There may still be a controller, with its files
/// elsewhere: one of `izar dev`, or one behind `--socket`. If there is nothing at all, a file name is probably wrong.
async fn check_without_config(
    args: &DoctorArgs,
    path: &Path,
    has_agent: bool,
) -> Vec<DoctorFinding> {
    let admin = AdminClient::new(path.to_owned());
    let config = args.config.display();
    let socket = path.display();
    if cluster::has_controller_at(path).await {
        let found = format!("{config} does not exist; checking the controller behind {socket}");
        let mut findings = vec![DoctorFinding::ok("configuration", found)];
        findings.extend(cluster::run_checks(&admin).await.0);
        return findings;
    }
    if has_agent {
        return Vec::new();
    }
    let found = format!(
        "neither {config} nor {} exists, and no controller answers at {socket}",
        args.agent_config.display()
    );
    let fix = "use --config and --agent-config for the files, or --socket or IZAR_SOCKET for a running controller";
    vec![DoctorFinding::failure("configuration", found, fix)]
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
fn check_readable(check: &str, path: &Path) -> Result<(), DoctorFinding> {
    match std::fs::File::open(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let found = format!("cannot read {}: {error}", path.display());
            Err(DoctorFinding::warning(
                check,
                found,
                "run this as root; checks that need this file were skipped",
            ))
        }
        _ => Ok(()),
    }
}

fn format_findings(findings: &[DoctorFinding]) -> String {
    let mut out = String::new();
    for DoctorFinding {
        check,
        verdict,
        found,
        fix,
    } in findings
    {
        let mark = match verdict {
            DoctorVerdict::Ok => "ok",
            DoctorVerdict::Warning => "WARNING",
            DoctorVerdict::Failure => "FAILURE",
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
    let failures = count(DoctorVerdict::Failure);
    let warnings = count(DoctorVerdict::Warning);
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
            DoctorFinding::ok("disk", "100 GB are free"),
            DoctorFinding::failure("quorum", "no leader", "start them"),
        ];
        let text = format_findings(&findings);
        assert_eq!(
            text,
            "ok       disk: 100 GB are free\nFAILURE  quorum: no leader\n         start them\n2 checks: 1 failed, 0 with warnings\n"
        );
        assert!(
            DoctorVerdict::Failure > DoctorVerdict::Warning
                && DoctorVerdict::Warning > DoctorVerdict::Ok
        );
    }
}
