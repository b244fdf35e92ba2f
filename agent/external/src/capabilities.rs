//! Finds out what an engine can do, before it gets a client's request.
//!
//! Engines drop fields that they do not know, and answer anyway. So a grammar and an image are really tried. An
//! engine that fails one of these trials still serves, and only the requests that need it are refused.

use anyhow::{Context, ensure};
use izar_common::chat::{
    ChatMessage, Conversation, FinishReason, JobEvent, JobTask, MessageRole, OutputGrammar,
    PriorityClass, SamplingOptions, TokenId, WorkerJob,
};
use izar_common::id::{DeploymentId, Hash, TurnId};
use izar_common::image::{AttachmentSource, ImageSize, JobImages, MessageAttachment};
use izar_common::wire::Extensible;
use izar_common::wire::external::ExternalEngineKind;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::dialect::{self, EngineProperties};
use crate::http::{EngineApiError, EngineClient};
use crate::job::{GrammarEnforcementScope, RunningEngine};

/// No job of the agent has this id.
pub const TRIAL_JOB_ID: u64 = u64::MAX;

/// Words that no two tokenizers number alike, and that no model writes by chance.
const CAPABILITY_TRIAL_TEXT: &str = "The hospital opens today";
/// The side of the grey square that is tried as an image.
const TRIAL_IMAGE_SIDE_PIXELS: u32 = 224;

/// Asks an engine for its version and its limits. Fails if it is too old.
pub async fn fetch_properties(
    kind: ExternalEngineKind,
    client: &EngineClient,
) -> anyhow::Result<EngineProperties> {
    let dialect = dialect::for_kind(kind);
    let description = call_if_present(client, dialect.description_path(), None).await?;
    let properties = dialect.parse_properties(&description.unwrap_or_default());
    if let Some((version, oldest)) = properties.version.as_ref().zip(dialect.min_version()) {
        ensure!(
            !is_older(version, oldest),
            "{kind} {version:.40} is too old; install {oldest} or newer"
        );
    }
    Ok(properties)
}

/// Returns an attached server's name for the model, if it has the deployment's context.
pub async fn served_model_name(
    client: &EngineClient,
    model_name: Option<&str>,
    max_context: u32,
) -> anyhow::Result<String> {
    let model = find_listed_model(client, model_name).await?;
    let model = model.context("the server does not list the model; check `model` in agent.toml")?;
    if let Some(tokens) = max_context_of(&model) {
        ensure!(
            tokens >= max_context,
            "the server's context is shorter than {max_context} tokens; deploy with --max-context {tokens}"
        );
    }
    Ok(model["id"].as_str().unwrap_or_default().to_owned())
}

/// With another model behind a URL, every token id would mean another word.
pub async fn check_tokenizer(engine: &RunningEngine) -> anyhow::Result<()> {
    let body = match engine.kind {
        ExternalEngineKind::LlamaCpp => {
            json!({ "model": engine.model_name, "content": CAPABILITY_TRIAL_TEXT })
        }
        ExternalEngineKind::Vllm | ExternalEngineKind::Sglang => {
            json!({ "model": engine.model_name, "prompt": CAPABILITY_TRIAL_TEXT, "add_special_tokens": false })
        }
    };
    let Some(response) = call_if_present(&engine.client, "/tokenize", Some(&body)).await? else {
        eprintln!("the server has no /tokenize, so make sure yourself that it serves this model");
        return Ok(());
    };
    let tokens = response["tokens"].as_array().into_iter().flatten();
    let tokens = tokens.filter_map(|token| Some(token.as_u64()? as TokenId));
    ensure!(
        detokenize(engine, tokens).ends_with(CAPABILITY_TRIAL_TEXT),
        "the server has another tokenizer; import the model that it serves"
    );
    Ok(())
}

/// Fails unless the engine answers: one that hangs still says that it is healthy. Notes what else it can do.
pub async fn run_trials(engine: &mut RunningEngine) -> anyhow::Result<()> {
    if engine.properties.max_context.is_none() {
        let model = find_listed_model(&engine.client, Some(&engine.model_name)).await?;
        engine.properties.max_context = model.as_ref().and_then(max_context_of);
    }
    let first_result = run_trial(engine, &trial_job(engine.tokenizer.encode("The")?)?).await;
    first_result.map_err(|error| match error.downcast_ref() {
        Some(EngineApiError { status: 404, .. }) => error.context(format!(
            "it is no {}; check `kind` in agent.toml",
            engine.kind
        )),
        _ => error.context("a first request failed"),
    })?;
    engine.grammar_support = detect_grammar_support(engine).await;
    if engine.tokenizer.image_processor().is_some() {
        engine.image_refusal = try_image(engine).await.err().map(|why| match engine.kind {
            ExternalEngineKind::Vllm => format!(
                "it takes no images ({why:#}); start it with {}, and upgrade it if it lacks that flag",
                dialect::VLLM_IMAGE_INPUT_FLAG
            ),
            _ => format!("it takes no images ({why:#})"),
        });
    }

    // `izar models logs` shows these lines.
    let version = engine
        .properties
        .version
        .as_deref()
        .unwrap_or("of any version");
    eprintln!("checked {} {version:.40}", engine.kind);
    if let Some(tokens) = engine.properties.max_context {
        eprintln!("it holds {tokens} tokens of a prompt and its answer");
    }
    match &engine.grammar_support {
        GrammarEnforcementScope::Always => {}
        GrammarEnforcementScope::AfterThinking => {
            eprintln!("it applies grammars only after the thinking")
        }
        GrammarEnforcementScope::Never(why) => {
            eprintln!("structured output will be refused: {why}")
        }
    }
    if let Some(why) = &engine.image_refusal {
        eprintln!("images will be refused: {why}");
    }
    Ok(())
}

async fn detect_grammar_support(engine: &RunningEngine) -> GrammarEnforcementScope {
    let Err(why) = try_grammar(engine, None).await else {
        return GrammarEnforcementScope::Always;
    };
    if let Some((_, close)) = engine.tokenizer.thinking_tokens()
        && try_grammar(engine, Some(close)).await.is_ok()
    {
        return GrammarEnforcementScope::AfterThinking;
    }
    // The refusal names a field of the trial, which no client has sent.
    let why = format!("{why:#}");
    let cause = why.rsplit("`: ").next().unwrap_or_default();
    GrammarEnforcementScope::Never(format!(
        "it failed a trial ({cause}); start it with a backend for grammars"
    ))
}

/// Demands [`CAPABILITY_TRIAL_TEXT`] through a grammar, after a prompt that ends with `last_token`.
async fn try_grammar(engine: &RunningEngine, last_token: Option<TokenId>) -> anyhow::Result<()> {
    let expected_text = detokenize(
        engine,
        engine.tokenizer.encode_fragment(CAPABILITY_TRIAL_TEXT)?,
    );
    let mut job = trial_job(engine.tokenizer.encode("The")?)?;
    job.prompt.extend(last_token);
    job.sampling.max_tokens = expected_text.len() as u32 + 1;
    job.sampling.grammar = Some(OutputGrammar::Choice(vec![expected_text]));
    run_trial(engine, &job).await.map(drop)
}

async fn try_image(engine: &RunningEngine) -> anyhow::Result<()> {
    let size = ImageSize {
        width: TRIAL_IMAGE_SIDE_PIXELS,
        height: TRIAL_IMAGE_SIDE_PIXELS,
    };
    let processor = engine
        .tokenizer
        .image_processor()
        .context("the model reads only text")?;
    let images = vec![processor.preprocess(size, &vec![128; 3 * size.pixels()])?];
    let mut message = ChatMessage::new(MessageRole::User, CAPABILITY_TRIAL_TEXT);
    message.attachments.push(MessageAttachment {
        offset: 0,
        field: String::new(),
        source: AttachmentSource::File(String::new()),
    });
    let chat = Conversation {
        images: images.clone(),
        ..vec![message].into()
    };
    let mut job = trial_job(engine.tokenizer.encode_chat(&chat)?)?;
    job.task = JobTask::Illustrated(Extensible(JobImages {
        adapter: None,
        images,
    }));
    run_trial(engine, &job).await.map(drop)
}

/// Asks the engine for one token, which shows that it does not hang.
pub async fn probe(engine: &RunningEngine) -> anyhow::Result<()> {
    let job = trial_job(engine.tokenizer.encode("The")?)?;
    run_trial(engine, &job).await.map(drop)
}

/// A job for one token.
fn trial_job(prompt: Vec<TokenId>) -> anyhow::Result<WorkerJob> {
    Ok(WorkerJob {
        turn: TurnId(0),
        choice: 0,
        attempt: 0,
        deployment: DeploymentId::new("trial")?,
        revision: Hash([0; 32]),
        task: JobTask::Answer,
        prompt,
        delivered: Vec::new(),
        sampling: SamplingOptions {
            max_tokens: 1,
            temperature: 0.0,
            ..SamplingOptions::default()
        },
        cache_salt: [0; 16],
        numerics: None,
        class: PriorityClass::default(),
        sealed_request: Vec::new(),
    })
}

/// Runs a job with the checks that every answer gets, and drops its tokens.
async fn run_trial(engine: &RunningEngine, job: &WorkerJob) -> anyhow::Result<FinishReason> {
    let (event_sender, _tokens) =
        mpsc::channel::<(u64, JobEvent)>(job.sampling.max_tokens as usize);
    let answered = engine
        .start_answer(TRIAL_JOB_ID, job, &event_sender)
        .run_request(job, None)
        .await;
    answered.map_err(|error| match error.downcast_ref() {
        Some(EngineApiError {
            status: 400,
            message,
        }) => anyhow::anyhow!("{message:.300}"),
        _ => error,
    })
}

/// The entry of a model in the engine's list, or the first.
async fn find_listed_model(
    client: &EngineClient,
    model_name: Option<&str>,
) -> anyhow::Result<Option<Value>> {
    let listed = client.call("/v1/models", None).await?.json().await?;
    let mut models = listed["data"].as_array().into_iter().flatten();
    let model = models.find(|model| model_name.is_none_or(|model_name| model["id"] == model_name));
    Ok(model.cloned())
}

fn max_context_of(model: &Value) -> Option<u32> {
    dialect::as_u32(&model["max_model_len"]).or(dialect::as_u32(&model["meta"]["n_ctx"]))
}

/// `None` if the engine has no such route.
async fn call_if_present(
    client: &EngineClient,
    path: &str,
    body: Option<&Value>,
) -> anyhow::Result<Option<Value>> {
    match client.call(path, body).await {
        Err(error)
            if matches!(
                error.downcast_ref(),
                Some(EngineApiError { status: 404, .. })
            ) =>
        {
            Ok(None)
        }
        response => Ok(Some(response?.json().await?)),
    }
}

fn detokenize(engine: &RunningEngine, tokens: impl IntoIterator<Item = TokenId>) -> String {
    let bytes = tokens
        .into_iter()
        .flat_map(|token| engine.tokenizer.token_bytes(token));
    String::from_utf8_lossy(&Vec::from_iter(bytes.copied())).into_owned()
}

/// A build from untagged source calls itself `0.1.dev…` or `0.0.0…`, which says nothing.
fn is_older(version: &str, oldest: &str) -> bool {
    let numbers = |version: &str| -> Vec<u32> {
        let parts = version.split(|c: char| !c.is_ascii_digit());
        parts.map_while(|part| part.parse().ok()).collect()
    };
    let found = numbers(version);
    found.len() >= 3 && found[..3] != [0; 3] && found < numbers(oldest)
}

#[cfg(test)]
mod tests {
    use super::is_older;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        for old in ["0.9.2", "0.22.1+cpu", "0.22.0rc1", "0.8.5.post1"] {
            assert!(is_older(old, "0.23.0"), "{old}");
        }
        for other in ["0.23.0", "0.23.0+empty", "0.100.0", "1.0.1"] {
            assert!(!is_older(other, "0.23.0"), "{other}");
        }
        for unknown in ["", "dev", "0.1.dev9+g12", "0.0.0.dev1"] {
            assert!(!is_older(unknown, "0.23.0"), "{unknown}");
        }
    }
}
