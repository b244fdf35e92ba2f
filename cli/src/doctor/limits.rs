//! Checks whether the limits of the systemd units are enforced.
//!
//! Ansible's preflight checks the same before any program is installed, so both run one script. An ignored limit is
//! never a failure, because a site may have other protections in its place.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::process::Command;
use tokio::time::timeout;

use super::DoctorFinding;

const SYSTEMD_LIMITS_CHECK_SCRIPT: &str = include_str!("../../../ansible/roles/base/files/limits");
/// Longer than the script waits for its transient unit.
const SYSTEMD_LIMITS_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks those of `daemons` whose units are installed.
pub async fn run_checks(daemons: &[&str]) -> Vec<DoctorFinding> {
    if daemons.is_empty() || !Path::new("/run/systemd/system").exists() {
        return Vec::new();
    }
    run_script(daemons).await.unwrap_or_else(|error| {
        vec![DoctorFinding::warning(
            "unit limits",
            format!("unknown, because their test failed: {error:#}"),
            "check that bash and systemd-run work; until then, do not rely on the limits",
        )]
    })
}

async fn run_script(daemons: &[&str]) -> anyhow::Result<Vec<DoctorFinding>> {
    let mut bash = Command::new("bash");
    bash.args(["-c", SYSTEMD_LIMITS_CHECK_SCRIPT, "limits"])
        .args(daemons)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(SYSTEMD_LIMITS_CHECK_TIMEOUT, bash.output())
        .await
        .context("wait for systemd")?
        .context("run bash")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", stderr.trim());

    let lines = String::from_utf8_lossy(&output.stdout);
    lines.lines().map(parse_finding).collect()
}

fn parse_finding(line: &str) -> anyhow::Result<DoctorFinding> {
    let (check, rest) = line
        .split_once('\t')
        .with_context(|| format!("unexpected output {line:?}"))?;
    Ok(match rest.split_once('\t') {
        Some((found, fix)) => DoctorFinding::warning(check, found, fix),
        None => DoctorFinding::ok(check, rest),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_a_remedy_is_a_warning() {
        assert_eq!(parse_finding("a\tb").unwrap(), DoctorFinding::ok("a", "b"));
        assert_eq!(
            parse_finding("a\tb\tc").unwrap(),
            DoctorFinding::warning("a", "b", "c")
        );
        assert!(parse_finding("a").is_err());
    }
}
