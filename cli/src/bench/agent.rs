//! `izar bench engine` runs `izar-agent bench engine`, because only the agent can compute. Without
//! `--model`, or with the small model's name, it downloads the small model as `izar dev` does.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::Context;
use clap::Args;

use izar_client::programs;
use izar_dev::{Model, SMOLLM2};

/// The arguments of `izar-agent bench engine`.
#[derive(Debug, Args)]
pub struct Options {
    /// See --help
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process with `izar-agent bench engine`.
pub fn run(options: Options, json: bool) -> anyhow::Result<()> {
    let program = programs::beside("izar-agent")?;
    let mut command = Command::new(&program);
    command
        .args(["bench", "engine"])
        .args(arguments(options.arguments, json, small_model)?);
    Err(command.exec()).with_context(|| format!("run {}", program.display()))
}

/// Replaces this process with `acceptance NAME`, which was `izar bench NAME` in an earlier release.
pub fn run_moved(name: &str, options: Options, json: bool) -> anyhow::Result<()> {
    let program = std::env::current_exe()
        .context("find this program")?
        .with_file_name("acceptance");
    anyhow::ensure!(
        program.is_file(),
        "this measurement needs {}; build it with `cargo build --release --workspace --bin acceptance`",
        program.display()
    );
    let mut command = Command::new(&program);
    match name {
        // Its --model is a deployment, not a file.
        "overload" => command
            .args(json.then_some("--json"))
            .arg(name)
            .args(options.arguments),
        _ => command
            .arg(name)
            .args(arguments(options.arguments, json, small_model)?),
    };
    Err(command.exec()).with_context(|| format!("run {}", program.display()))
}

/// Replaces the small model's name with its path, which `small` returns.
fn arguments(
    mut given: Vec<OsString>,
    json: bool,
    small: impl FnOnce() -> anyhow::Result<OsString>,
) -> anyhow::Result<Vec<OsString>> {
    if json && !given.iter().any(|a| a == "--json") {
        given.push("--json".into());
    }
    if given.iter().any(|a| a == "--help" || a == "-h") {
        return Ok(given);
    }
    let named = given
        .iter()
        .position(|a| a == "--model")
        .map(|at| at + 1)
        .filter(|at| *at < given.len());
    let joined = given
        .iter()
        .position(|a| a == OsStr::new(&format!("--model={SMOLLM2}")));
    match (named, joined) {
        (Some(at), _) if given[at] == SMOLLM2 => given[at] = small()?,
        (Some(_), _) => {}
        (None, Some(at)) => {
            given[at] = "--model".into();
            given.insert(at + 1, small()?);
        }
        (None, None)
            if given
                .iter()
                .any(|a| a.to_string_lossy().starts_with("--model")) => {}
        (None, None) => given.extend(["--model".into(), small()?]),
    }
    Ok(given)
}

/// Downloads the small model if necessary, and returns its path.
fn small_model() -> anyhow::Result<OsString> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    Ok(runtime
        .block_on(Model::smollm2().fetch(false))?
        .path()?
        .into_os_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(given: &str, json: bool, expected: &str) {
        let given = given.split_whitespace().map(OsString::from).collect();
        let out = arguments(given, json, || Ok("/c/small.gguf".into())).unwrap();
        assert_eq!(out.join(OsStr::new(" ")), OsString::from(expected));
    }

    #[test]
    fn the_small_model_is_the_default() {
        check("--batch 1", false, "--batch 1 --model /c/small.gguf");
        check(
            "--model smollm2-135m --batch 1",
            false,
            "--model /c/small.gguf --batch 1",
        );
        check("--model=smollm2-135m", true, "--model /c/small.gguf --json");
        check("--model /m.gguf --json", true, "--model /m.gguf --json");
        check("--model=/m.gguf", false, "--model=/m.gguf");
        check("--help", false, "--help");
        check("--model", false, "--model");
    }
}
