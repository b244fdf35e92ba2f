//! `izar bench engine` runs `izar-agent bench engine`, because only the agent has the inference engine. Without
//! `--model`, or with the small model's name, it downloads the small model as `izar dev` does.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::Context;
use clap::Args;

use izar_client::programs;
use izar_dev::{DevModelSource, SMOLLM2_NAME};

/// The arguments of `izar-agent bench engine`.
#[derive(Debug, Args)]
pub struct ForwardedBenchArgs {
    /// See --help
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process with `izar-agent bench engine`.
pub fn run(args: ForwardedBenchArgs, json: bool) -> anyhow::Result<()> {
    let program = programs::find_sibling("izar-agent")?;
    let mut command = Command::new(&program);
    command.args(["bench", "engine"]).args(forwarded_arguments(
        args.arguments,
        json,
        fetch_small_model,
    )?);
    Err(command.exec()).with_context(|| format!("run {}", program.display()))
}

/// Builds the arguments to forward. The model is the small one if none is named, and its name is replaced with the path
/// that `default_model_path` returns.
fn forwarded_arguments(
    mut words: Vec<OsString>,
    json: bool,
    default_model_path: impl FnOnce() -> anyhow::Result<OsString>,
) -> anyhow::Result<Vec<OsString>> {
    if json && !words.iter().any(|a| a == "--json") {
        words.push("--json".into());
    }
    if words.iter().any(|a| a == "--help" || a == "-h") {
        return Ok(words);
    }
    let model_value_at = words
        .iter()
        .position(|a| a == "--model")
        .map(|at| at + 1)
        .filter(|at| *at < words.len());
    let joined_flag_at = words
        .iter()
        .position(|a| a == OsStr::new(&format!("--model={SMOLLM2_NAME}")));
    match (model_value_at, joined_flag_at) {
        (Some(at), _) if words[at] == SMOLLM2_NAME => words[at] = default_model_path()?,
        (Some(_), _) => {}
        (None, Some(at)) => {
            words[at] = "--model".into();
            words.insert(at + 1, default_model_path()?);
        }
        (None, None)
            if words
                .iter()
                .any(|a| a.to_string_lossy().starts_with("--model")) => {}
        (None, None) => words.extend(["--model".into(), default_model_path()?]),
    }
    Ok(words)
}

/// Downloads the small model if necessary, and returns its path.
fn fetch_small_model() -> anyhow::Result<OsString> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    Ok(runtime
        .block_on(DevModelSource::smollm2().fetch(false))?
        .path()?
        .into_os_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(given: &str, json: bool, expected: &str) {
        let given = given.split_whitespace().map(OsString::from).collect();
        let out = forwarded_arguments(given, json, || Ok("/c/small.gguf".into())).unwrap();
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
