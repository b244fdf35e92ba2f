//! `izar models import`: has the controller check, store and register a model's files.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use izar_admin_types::ModelView;
use izar_client::admin::{AdminClient, MODEL_IMPORT_TIMEOUT};
use izar_common::blob::ImportProgress;
use izar_hub::resolve_local_path;
use serde_json::{Value, json};

use crate::names::ResourceKind;
use crate::{GlobalArgs, show};

/// How often an import's progress is polled.
const MODEL_IMPORT_PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct ModelImportArgs {
    /// A .gguf file (any part of a split one) or a folder in Hugging Face format, readable by the
    /// controller
    #[arg(required_unless_present = "echo", conflicts_with = "echo")]
    path: Option<PathBuf>,
    /// Register an echo model, which has no weights and returns fixed words, for tests and
    /// benchmarks
    #[arg(long)]
    echo: bool,
    /// Echo model: milliseconds until the first token
    #[arg(
        long,
        default_value_t = 5.0,
        requires = "echo",
        conflicts_with = "path"
    )]
    first_ms: f64,
    /// Echo model: milliseconds between tokens
    #[arg(
        long,
        default_value_t = 0.0,
        requires = "echo",
        conflicts_with = "path"
    )]
    next_ms: f64,
    /// Name of the model
    #[arg(long)]
    name: String,
    /// Expected SHA-256 of the file; a file that does not match is refused
    #[arg(long, conflicts_with = "echo")]
    sha256: Option<String>,
    /// Pre-tokenizer that the model was trained with, if a GGUF file does not state it: gpt-2,
    /// smollm, llama-bpe, qwen2, deepseek-llm, deepseek-coder, deepseek-v3, gpt-4o, glm4, kimi-k2 or minimax-m2
    #[arg(long, value_name = "NAME", conflicts_with = "echo")]
    pre_tokenizer: Option<String>,
    /// Import it for this external engine: any architecture and quantization, with all files that the
    /// engine may read
    #[arg(long, value_name = "NAME", conflicts_with = "echo")]
    engine: Option<String>,
    /// Store the files encrypted, under a key that the KMS wraps, or the master key if there is no KMS
    #[arg(long, conflicts_with = "echo")]
    encrypt: bool,
}

pub async fn run(args: &ModelImportArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let local = args.path.as_deref().filter(|_| globals.url().is_none());
    if let Some(file) = local.and_then(izar_hub::find_gguf) {
        let file = crate::printable::line(&file.to_string_lossy());
        eprintln!("importing {file}, the only model directly in this folder");
    }
    let request = import_body(args, globals.url().is_some())?;
    let model = register(&globals.admin(), &request, "copied", globals.json).await?;
    show::print(globals.json, &model, format_registered)
}

pub fn format_registered(model: &ModelView) -> String {
    format!(
        "{} is registered as revision {}\n",
        model.name, model.revision
    )
}

/// Requests an import, and prints its progress. `verb` says what happens to the files.
pub async fn register(
    admin: &AdminClient,
    request: &Value,
    verb: &str,
    json: bool,
) -> anyhow::Result<ModelView> {
    let models_before = ResourceKind::MODEL.list(admin).await;
    let shown_percent = Cell::new(0);
    let model: anyhow::Result<ModelView> = tokio::select! {
        model = admin.post_with_timeout("/v1/models", request, MODEL_IMPORT_TIMEOUT) => model,
        never = show_progress(admin, verb, &shown_percent), if !json => match never {},
    };
    if model.is_err() && shown_percent.get() > 0 {
        eprintln!("to continue the import, run this command again");
    }
    let model = model?;
    models_before.warn_if_similar(&model.name);
    Ok(model)
}

/// Prints a line whenever an import has done another percent.
async fn show_progress(
    admin: &AdminClient,
    verb: &str,
    shown_percent: &Cell<u64>,
) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(MODEL_IMPORT_PROGRESS_POLL_INTERVAL).await;
        if let Ok(ImportProgress { done, total }) = admin.get("/v1/import").await
            && 100 * done / total.max(1) > shown_percent.get()
        {
            let percent = 100 * done / total;
            shown_percent.set(percent);
            eprintln!(
                "{verb} {} of {} ({percent}%)",
                show::bytes(done),
                show::bytes(total)
            );
        }
    }
}

fn import_body(args: &ModelImportArgs, is_remote: bool) -> anyhow::Result<Value> {
    let name = &args.name;
    let Some(path) = &args.path else {
        let to_micros = |ms: f64, flag: &str| -> anyhow::Result<u64> {
            anyhow::ensure!(
                (0.0..=60_000.0).contains(&ms),
                "{flag} {ms}: use 0 to 60000 milliseconds"
            );
            Ok((ms * 1000.0).round() as u64)
        };
        let echo = json!({
            "first_token_us": to_micros(args.first_ms, "--first-ms")?,
            "next_token_us": to_micros(args.next_ms, "--next-ms")?,
        });
        return Ok(json!({ "name": name, "echo": echo }));
    };
    let path = if !is_remote {
        resolve_local_path(path)?
    } else if path.is_absolute() {
        path.clone()
    } else {
        bail!(
            "with --address, give the absolute path on the controller's machine, or use izar models pull"
        )
    };
    let mut body = json!({ "name": name, "path": path, "sha256": args.sha256, "pre_tokenizer": args.pre_tokenizer, "encrypt": args.encrypt });
    if let Some(engine) = &args.engine {
        body["engine"] = json!(engine);
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        import: ModelImportArgs,
    }

    fn import(arguments: &[&str]) -> Result<ModelImportArgs, clap::Error> {
        Ok(Line::try_parse_from(["import"].iter().chain(arguments))?.import)
    }

    #[test]
    fn an_import_needs_a_path_or_echo() {
        assert!(import(&["--name", "m"]).is_err());
        assert!(import(&["/p", "--echo", "--name", "m"]).is_err());
        assert!(import(&["/p", "--first-ms", "1", "--name", "m"]).is_err());
        let echo = import(&["--echo", "--first-ms", "2.5", "--name", "m"]).unwrap();
        assert_eq!(
            import_body(&echo, false).unwrap(),
            json!({ "name": "m", "echo": { "first_token_us": 2500, "next_token_us": 0 } })
        );
        let slow = import(&["--echo", "--first-ms", "1e9", "--name", "m"]).unwrap();
        assert!(
            import_body(&slow, false)
                .unwrap_err()
                .to_string()
                .contains("--first-ms")
        );
        let missing = import(&["/no/such/file", "--name", "m"]).unwrap();
        assert!(
            import_body(&missing, false)
                .unwrap_err()
                .to_string()
                .contains("/no/such/file")
        );
    }
}
