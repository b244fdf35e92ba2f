//! `izar models compare`: two models on the operator's own questions.
//!
//! Plain rules judge the answers. A question counts only if both models have answered it, so a failed
//! request favours neither.

mod questions;
mod rules;
mod statistics;
mod summary;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use futures_util::{StreamExt, stream};
use izar_terminal::printable;
use serde::Serialize;
use serde_json::json;

use super::trial::{self, Model};
use crate::api::{Api, Refused};
use crate::chat::Access;
use crate::{Common, show};
use questions::Question;
use rules::Rule;
use summary::Summary;

const FILE_MIB: u64 = 64;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct Options {
    /// A deployment, an adapter or a route
    a: String,
    /// The one to compare it with
    b: String,
    /// CSV or JSON Lines with the column `question`, and optionally `expected` and `system`
    #[arg(long, value_name = "FILE")]
    questions: PathBuf,
    /// Write all questions and answers to this file, for a spreadsheet
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
    /// When an answer meets the expected one; case, punctuation and spacing never count
    #[arg(long = "match", value_name = "RULE", default_value = "contains")]
    rule: Rule,
    /// System message for questions that have none of their own
    #[arg(long)]
    system: Option<String>,
    /// Maximum number of tokens in an answer, with its thinking
    #[arg(long, value_name = "TOKENS", default_value_t = 2048, value_parser = clap::value_parser!(u32).range(1..))]
    max_tokens: u32,
    /// Number of questions that are asked at once
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    concurrency: u16,
    #[command(flatten)]
    access: Access,
}

/// What one model has made of one question.
#[derive(Debug, Default, Serialize)]
struct Reply {
    text: String,
    /// `None` without an expected answer, or after an error.
    met: Option<bool>,
    error: Option<String>,
    /// It has reached the limit of tokens.
    cut: bool,
    /// For a route, its target.
    answered_by: String,
    latency_ms: u64,
    prompt_tokens: u64,
    answer_tokens: u64,
}

pub async fn run(options: Options, common: &Common) -> anyhow::Result<()> {
    let file = options.questions.as_path();
    let questions = questions::read(&trial::read_text(file, FILE_MIB)?);
    let questions = questions.with_context(|| format!("read {}", file.display()))?;
    if let Some(path) = &options.csv {
        trial::check_output(path, &[file])?;
    }
    let api = Api::new(&options.access, common)?;
    let a = Model::new(&api, &options.a);
    let b = Model::new(&api, &options.b);
    a.look_up().await?;
    b.look_up().await?;
    if questions.iter().all(|one| one.expected.is_empty()) {
        eprintln!("no answer will be judged; for that, fill a column named `expected`");
    }

    // One after the other, because they may share their processors.
    let replies = [
        ask_all(a, &questions, &options).await?,
        ask_all(b, &questions, &options).await?,
    ];
    let summary = Summary::new([a.name, b.name], questions, replies);
    // A full disk must not lose the result of a long run.
    let written = options
        .csv
        .as_deref()
        .map(|path| trial::save(path, &summary.csv()?));
    show::print(common.json, &summary, Summary::human)?;
    written.transpose()?;
    ensure!(
        summary.left_out == 0,
        "the comparison leaves out {} of the questions, for lack of an answer",
        summary.left_out
    );
    Ok(())
}

async fn ask_all(
    model: Model<'_>,
    questions: &[Question],
    options: &Options,
) -> anyhow::Result<Vec<Reply>> {
    let name = printable::line(model.name);
    let plural = if questions.len() == 1 { "" } else { "s" };
    eprintln!("{name}: asking {} question{plural}", questions.len());
    let mut pending = stream::iter(questions)
        .map(|question| ask(model, question, options))
        .buffered(options.concurrency.into());

    let mut replies: Vec<Reply> = Vec::new();
    let mut last_line = Instant::now();
    while let Some(reply) = pending.next().await {
        let is_denied = |refused: &Refused| matches!(refused.status, 401 | 403);
        replies.push(match reply {
            Ok(reply) => reply,
            Err(error)
                if replies.is_empty() && error.downcast_ref::<Refused>().is_some_and(is_denied) =>
            {
                return Err(error);
            }
            Err(error) => {
                let cause = format!("{error:#}");
                // The rest may take hours, and fail in the same way.
                if replies.iter().all(|earlier| earlier.error.is_none()) {
                    let number = replies.len() + 1;
                    eprintln!(
                        "{name}: question {number} failed: {}",
                        printable::line(&cause)
                    );
                }
                Reply {
                    error: Some(cause),
                    ..Reply::default()
                }
            }
        });
        if last_line.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("{name}: {} of {}", replies.len(), questions.len());
            last_line = Instant::now();
        }
    }
    Ok(replies)
}

async fn ask(model: Model<'_>, question: &Question, options: &Options) -> anyhow::Result<Reply> {
    let system = question.system.as_ref().or(options.system.as_ref());
    let mut messages =
        Vec::from_iter(system.map(|text| json!({ "role": "system", "content": text })));
    messages.push(json!({ "role": "user", "content": question.question }));
    let answer = model
        .chat(json!({ "messages": messages, "max_tokens": options.max_tokens }))
        .await?;
    let text = answer.text.trim();
    if answer.is_cut && answer.has_thought && text.is_empty() {
        bail!(
            "the model was still thinking after {} tokens; raise --max-tokens",
            answer.tokens
        );
    }

    let is_met = question
        .expected
        .iter()
        .any(|expected| options.rule.is_met(expected, text));
    Ok(Reply {
        text: text.to_owned(),
        met: (!question.expected.is_empty()).then_some(is_met),
        error: None,
        cut: answer.is_cut,
        answered_by: answer.model,
        latency_ms: answer.latency.as_millis() as u64,
        prompt_tokens: answer.prompt_tokens,
        answer_tokens: answer.tokens,
    })
}
