//! Finds out what an engine can do, before it gets a client's request.
//!
//! Engines drop fields that they do not know, and answer anyway. So a grammar and an image are really tried. An
//! engine that fails one of these trials still serves, and only the requests that need it are refused.

use anyhow::{Context, ensure};
use izar_common::chat::{
    Class, Conversation, Finish, Grammar, Job, JobEvent, Message, Role, Sampling, Task, Token,
};
use izar_common::id::{DeploymentId, Hash, TurnId};
use izar_common::image::{Attachment, Images, Size, Source};
use izar_common::wire::Tagged;
use izar_common::wire::external::Kind;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::dialect::{self, Facts};
use crate::http::{Complaint, Server};
use crate::job::{Engine, Grammars};

/// Words that no two tokenizers number alike, and that no model writes by chance.
const SAMPLE: &str = "The hospital opens today";
/// The side of the grey square that is tried as an image.
const IMAGE_SIDE: u32 = 224;

/// Asks an engine for its version and its limits. Fails if it is too old.
pub async fn facts(kind: Kind, server: &Server) -> anyhow::Result<Facts> {
    let dialect = dialect::of(kind);
    let about = ask(server, dialect.about(), None).await?;
    let facts = dialect.facts(&about.unwrap_or_default());
    if let Some((version, oldest)) = facts.version.as_ref().zip(dialect.oldest()) {
        ensure!(
            !is_older(version, oldest),
            "{kind} {version:.40} is too old; install {oldest} or newer"
        );
    }
    Ok(facts)
}

/// Returns an attached server's name for the model, if it has the deployment's context.
pub async fn served_name(
    server: &Server,
    wanted: Option<&str>,
    context: u32,
) -> anyhow::Result<String> {
    let model = listed(server, wanted).await?;
    let model = model.context("the server does not list the model; check `model` in agent.toml")?;
    if let Some(tokens) = context_of(&model) {
        ensure!(
            tokens >= context,
            "the server's context is shorter than {context} tokens; deploy with --max-context {tokens}"
        );
    }
    Ok(model["id"].as_str().unwrap_or_default().to_owned())
}

/// With another model behind a URL, every token id would mean another word.
pub async fn check_tokenizer(engine: &Engine) -> anyhow::Result<()> {
    let body = match engine.kind {
        Kind::LlamaCpp => json!({ "model": engine.model, "content": SAMPLE }),
        Kind::Vllm | Kind::Sglang => {
            json!({ "model": engine.model, "prompt": SAMPLE, "add_special_tokens": false })
        }
    };
    let Some(reply) = ask(&engine.server, "/tokenize", Some(&body)).await? else {
        eprintln!("the server has no /tokenize, so make sure yourself that it serves this model");
        return Ok(());
    };
    let tokens = reply["tokens"].as_array().into_iter().flatten();
    let tokens = tokens.filter_map(|token| Some(token.as_u64()? as Token));
    ensure!(
        spell(engine, tokens).ends_with(SAMPLE),
        "the server has another tokenizer; import the model that it serves"
    );
    Ok(())
}

/// Fails unless the engine answers: one that hangs still says that it is healthy. Notes what else it can do.
pub async fn try_out(engine: &mut Engine) -> anyhow::Result<()> {
    if engine.facts.context.is_none() {
        let model = listed(&engine.server, Some(&engine.model)).await?;
        engine.facts.context = model.as_ref().and_then(context_of);
    }
    let first = run(engine, &job(engine.text.encode("The")?)?).await;
    first.map_err(|error| match error.downcast_ref() {
        Some(Complaint { status: 404, .. }) => error.context(format!(
            "it is no {}; check `kind` in agent.toml",
            engine.kind
        )),
        _ => error.context("a first request failed"),
    })?;
    engine.grammars = try_grammars(engine).await;
    if engine.text.vision().is_some() {
        engine.no_images = try_image(engine).await.err().map(|why| match engine.kind {
            Kind::Vllm => format!(
                "it takes no images ({why:#}); start it with {}, and upgrade it if it lacks that flag",
                dialect::IMAGE_FLAG
            ),
            _ => format!("it takes no images ({why:#})"),
        });
    }

    // `izar models logs` shows these lines.
    let version = engine.facts.version.as_deref().unwrap_or("of any version");
    eprintln!("checked {} {version:.40}", engine.kind);
    if let Some(tokens) = engine.facts.context {
        eprintln!("it holds {tokens} tokens of a prompt and its answer");
    }
    match &engine.grammars {
        Grammars::Always => {}
        Grammars::AfterThinking => eprintln!("it applies grammars only after the thinking"),
        Grammars::Never(why) => eprintln!("structured output will be refused: {why}"),
    }
    if let Some(why) = &engine.no_images {
        eprintln!("images will be refused: {why}");
    }
    Ok(())
}

async fn try_grammars(engine: &Engine) -> Grammars {
    let Err(why) = try_grammar(engine, None).await else {
        return Grammars::Always;
    };
    if let Some((_, close)) = engine.text.thinking_tokens()
        && try_grammar(engine, Some(close)).await.is_ok()
    {
        return Grammars::AfterThinking;
    }
    // The refusal names a field of the trial, which no client has sent.
    let why = format!("{why:#}");
    let cause = why.rsplit("`: ").next().unwrap_or_default();
    Grammars::Never(format!(
        "it failed a trial ({cause}); start it with a backend for grammars"
    ))
}

/// Demands the sample, after a prompt that ends with `last`.
async fn try_grammar(engine: &Engine, last: Option<Token>) -> anyhow::Result<()> {
    let sample = spell(engine, engine.text.encode_part(SAMPLE)?);
    let mut job = job(engine.text.encode("The")?)?;
    job.prompt.extend(last);
    job.sampling.max_tokens = sample.len() as u32 + 1;
    job.sampling.grammar = Some(Grammar::Choice(vec![sample]));
    run(engine, &job).await.map(drop)
}

async fn try_image(engine: &Engine) -> anyhow::Result<()> {
    let size = Size {
        width: IMAGE_SIDE,
        height: IMAGE_SIDE,
    };
    let processor = engine.text.vision().context("the model reads only text")?;
    let images = vec![processor.prepare(size, &vec![128; 3 * size.pixels()])?];
    let mut message = Message::new(Role::User, SAMPLE);
    message.attachments.push(Attachment {
        at: 0,
        field: String::new(),
        source: Source::File(String::new()),
    });
    let chat = Conversation {
        images: images.clone(),
        ..vec![message].into()
    };
    let mut job = job(engine.text.encode_chat(&chat)?)?;
    job.task = Task::Illustrated(Tagged(Images {
        adapter: None,
        images,
    }));
    run(engine, &job).await.map(drop)
}

/// A job for one token.
fn job(prompt: Vec<Token>) -> anyhow::Result<Job> {
    Ok(Job {
        turn: TurnId(0),
        choice: 0,
        attempt: 0,
        deployment: DeploymentId::new("trial")?,
        revision: Hash([0; 32]),
        task: Task::Answer,
        prompt,
        delivered: Vec::new(),
        sampling: Sampling {
            max_tokens: 1,
            temperature: 0.0,
            ..Sampling::default()
        },
        cache_salt: [0; 16],
        numerics: None,
        class: Class::default(),
        capsule: Vec::new(),
    })
}

/// Runs a job with the checks that every answer gets, and drops its tokens.
async fn run(engine: &Engine, job: &Job) -> anyhow::Result<Finish> {
    let (outbox, _tokens) = mpsc::channel::<(u64, JobEvent)>(job.sampling.max_tokens as usize);
    let answered = engine.begin(0, job, &outbox).part(job, None).await;
    answered.map_err(|error| match error.downcast_ref() {
        Some(Complaint {
            status: 400,
            message,
        }) => anyhow::anyhow!("{message:.300}"),
        _ => error,
    })
}

/// The entry of a model in the engine's list, or the first.
async fn listed(server: &Server, wanted: Option<&str>) -> anyhow::Result<Option<Value>> {
    let listed = server.call("/v1/models", None).await?.json().await?;
    let mut models = listed["data"].as_array().into_iter().flatten();
    let model = models.find(|model| wanted.is_none_or(|wanted| model["id"] == wanted));
    Ok(model.cloned())
}

fn context_of(model: &Value) -> Option<u32> {
    dialect::number(&model["max_model_len"]).or(dialect::number(&model["meta"]["n_ctx"]))
}

/// `None` if the engine has no such route.
async fn ask(server: &Server, path: &str, body: Option<&Value>) -> anyhow::Result<Option<Value>> {
    match server.call(path, body).await {
        Err(error) if matches!(error.downcast_ref(), Some(Complaint { status: 404, .. })) => {
            Ok(None)
        }
        reply => Ok(Some(reply?.json().await?)),
    }
}

fn spell(engine: &Engine, tokens: impl IntoIterator<Item = Token>) -> String {
    let bytes = tokens
        .into_iter()
        .flat_map(|token| engine.text.token_bytes(token));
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
