//! Whether the limits of the systemd units are in force.
//!
//! Ansible's preflight asks the same before any program is installed, so both run one script. An
//! ignored limit is never a failure, because a site may have other protections in its place.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::process::Command;
use tokio::time::timeout;

use super::Finding;

const SCRIPT: &str = include_str!("../../../ansible/roles/base/files/limits");
/// Longer than the script waits for its transient unit.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Checks those of `daemons` whose units are installed.
pub async fn examine(daemons: &[&str]) -> Vec<Finding> {
    if daemons.is_empty() || !Path::new("/run/systemd/system").exists() {
        return Vec::new();
    }
    run_script(daemons).await.unwrap_or_else(|error| {
        vec![Finding::warning(
            "unit limits",
            format!("unknown, because their test failed: {error:#}"),
            "check that bash and systemd-run work; until then, do not rely on the limits",
        )]
    })
}

async fn run_script(daemons: &[&str]) -> anyhow::Result<Vec<Finding>> {
    let mut bash = Command::new("bash");
    bash.args(["-c", SCRIPT, "limits"])
        .args(daemons)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = timeout(TIMEOUT, bash.output())
        .await
        .context("wait for systemd")?
        .context("run bash")?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", complaint.trim());

    let lines = String::from_utf8_lossy(&output.stdout);
    lines.lines().map(finding).collect()
}

fn finding(line: &str) -> anyhow::Result<Finding> {
    let (check, rest) = line
        .split_once('\t')
        .with_context(|| format!("unexpected output {line:?}"))?;
    Ok(match rest.split_once('\t') {
        Some((found, fix)) => Finding::warning(check, found, fix),
        None => Finding::ok(check, rest),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_a_remedy_is_a_warning() {
        assert_eq!(finding("a\tb").unwrap(), Finding::ok("a", "b"));
        assert_eq!(finding("a\tb\tc").unwrap(), Finding::warning("a", "b", "c"));
        assert!(finding("a").is_err());
    }
}
