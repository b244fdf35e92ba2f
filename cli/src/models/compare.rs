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

use super::evaluation::{self, ModelEvaluationClient};
use crate::api::{ApiErrorResponse, InferenceApiClient};
use crate::chat::ApiConnectionArgs;
use crate::{GlobalArgs, show};
use questions::ComparisonQuestion;
use rules::AnswerMatchRule;
use summary::ModelComparisonSummary;

const MAX_QUESTIONS_FILE_MIB: u64 = 64;
const MODEL_COMPARE_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct ModelCompareArgs {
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
    rule: AnswerMatchRule,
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
    access: ApiConnectionArgs,
}

/// One model's answer to one question, or its failure.
#[derive(Debug, Default, Serialize)]
struct GradedAnswer {
    text: String,
    /// `None` without an expected answer, or after an error.
    met: Option<bool>,
    error: Option<String>,
    /// The answer has reached the token limit.
    cut: bool,
    /// The model that answered. For a route, this is one of its targets.
    answered_by: String,
    latency_ms: u64,
    prompt_tokens: u64,
    answer_tokens: u64,
}

pub async fn run(args: ModelCompareArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let file = args.questions.as_path();
    let questions = questions::parse(&evaluation::read_text(file, MAX_QUESTIONS_FILE_MIB)?);
    let questions = questions.with_context(|| format!("read {}", file.display()))?;
    if let Some(path) = &args.csv {
        evaluation::check_output_path(path, &[file])?;
    }
    let api = InferenceApiClient::new(&args.access, globals)?;
    let a = ModelEvaluationClient::new(&api, &args.a);
    let b = ModelEvaluationClient::new(&api, &args.b);
    a.fetch_listing().await?;
    b.fetch_listing().await?;
    if questions
        .iter()
        .all(|question| question.expected.is_empty())
    {
        eprintln!("no answer will be judged; for that, fill a column named `expected`");
    }

    // The models run one after the other, because they may share their processors.
    let answers = [
        ask_all(a, &questions, &args).await?,
        ask_all(b, &questions, &args).await?,
    ];
    let summary = ModelComparisonSummary::new([a.name, b.name], questions, answers);
    // A full disk must not lose the result of a long run.
    let save_result = args
        .csv
        .as_deref()
        .map(|path| evaluation::save(path, &summary.csv()?));
    show::print(globals.json, &summary, ModelComparisonSummary::to_text)?;
    save_result.transpose()?;
    ensure!(
        summary.left_out == 0,
        "the comparison leaves out {} of the questions, for lack of an answer",
        summary.left_out
    );
    Ok(())
}

async fn ask_all(
    model: ModelEvaluationClient<'_>,
    questions: &[ComparisonQuestion],
    args: &ModelCompareArgs,
) -> anyhow::Result<Vec<GradedAnswer>> {
    let name = printable::line(model.name);
    let plural = if questions.len() == 1 { "" } else { "s" };
    eprintln!("{name}: asking {} question{plural}", questions.len());
    let mut pending = stream::iter(questions)
        .map(|question| ask_and_grade(model, question, args))
        .buffered(args.concurrency.into());

    let mut answers: Vec<GradedAnswer> = Vec::new();
    let mut last_progress = Instant::now();
    while let Some(result) = pending.next().await {
        let is_denied = |refused: &ApiErrorResponse| matches!(refused.status, 401 | 403);
        answers.push(match result {
            Ok(answer) => answer,
            Err(error)
                if answers.is_empty()
                    && error
                        .downcast_ref::<ApiErrorResponse>()
                        .is_some_and(is_denied) =>
            {
                return Err(error);
            }
            Err(error) => {
                let cause = format!("{error:#}");
                // Show the first failure at once: the other questions may take hours, and fail in the same way.
                if answers.iter().all(|earlier| earlier.error.is_none()) {
                    let number = answers.len() + 1;
                    eprintln!(
                        "{name}: question {number} failed: {}",
                        printable::line(&cause)
                    );
                }
                GradedAnswer {
                    error: Some(cause),
                    ..GradedAnswer::default()
                }
            }
        });
        if last_progress.elapsed() >= MODEL_COMPARE_PROGRESS_INTERVAL {
            eprintln!("{name}: {} of {}", answers.len(), questions.len());
            last_progress = Instant::now();
        }
    }
    Ok(answers)
}

async fn ask_and_grade(
    model: ModelEvaluationClient<'_>,
    question: &ComparisonQuestion,
    args: &ModelCompareArgs,
) -> anyhow::Result<GradedAnswer> {
    let system = question.system.as_ref().or(args.system.as_ref());
    let mut messages =
        Vec::from_iter(system.map(|text| json!({ "role": "system", "content": text })));
    messages.push(json!({ "role": "user", "content": question.question }));
    let answer = model
        .chat(json!({ "messages": messages, "max_tokens": args.max_tokens }))
        .await?;
    let text = answer.text.trim();
    if answer.is_truncated && answer.has_reasoning && text.is_empty() {
        bail!(
            "the model was still thinking after {} tokens; raise --max-tokens",
            answer.completion_tokens
        );
    }

    let is_met = question
        .expected
        .iter()
        .any(|expected| args.rule.is_met(expected, text));
    Ok(GradedAnswer {
        text: text.to_owned(),
        met: (!question.expected.is_empty()).then_some(is_met),
        error: None,
        cut: answer.is_truncated,
        answered_by: answer.model,
        latency_ms: answer.latency.as_millis() as u64,
        prompt_tokens: answer.prompt_tokens,
        answer_tokens: answer.completion_tokens,
    })
}
