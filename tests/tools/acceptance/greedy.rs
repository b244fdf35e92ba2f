//! `acceptance greedy`: compares our greedy answers with those of another program for the same
//! weights, token by token.
//!
//! Two correct programs round differently, so their answers may diverge where two tokens are almost
//! equally likely. An answer passes if it is equal, or if the two best tokens at the point of
//! divergence are close. Close means, by the logits in f32, within [`ERRORS`] times the median
//! error that quantization causes in such logits: our error, or theirs if they state their logits
//! and err more.

use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use izar_agent::bench::arguments::BenchComputeArgs;
use izar_agent::bench::driver::{BenchmarkEngineDriver, EosPolicy};
use izar_agent::bench::local::BenchmarkModelFiles;
use izar_agent::bench::logits::LogitsRunner;
use izar_agent::bench::median;
use izar_common::chat::{FinishReason, JobEvent, TokenId};
use izar_common::wire::agent::WeightQuantization;
use serde::{Deserialize, Serialize};

use crate::likely::two_best;

/// Answers may diverge where two logits are at most this many median errors apart.
const ERRORS: f64 = 3.0;

/// Largest file of answers, in bytes.
const ANSWERS_LIMIT: u64 = 16 << 20;

#[derive(Debug, Args)]
pub struct Options {
    /// Model to run: a .gguf file, or a folder in Hugging Face format
    #[arg(long)]
    model: PathBuf,
    /// JSON file with the other program's answers: `[{"text": "…", "prompt": [1, 2], "answer": [3,
    /// 4], "best": …}]`. `best` is optional and holds the two best tokens for each token of the
    /// answer: `[[token, logit], [token, logit]]`
    #[arg(long, value_name = "FILE")]
    against: PathBuf,
    /// Weight format: f32, f16, int8 or int4
    #[arg(long, default_value = "int4")]
    quant: WeightQuantization,
    #[command(flatten)]
    engine: BenchComputeArgs,
}

/// A prompt and the other program's answer, which includes the end token.
#[derive(Debug, Deserialize)]
struct Theirs {
    text: String,
    prompt: Vec<TokenId>,
    answer: Vec<TokenId>,
    #[serde(default)]
    best: Best,
}

/// The result of `acceptance greedy`.
#[derive(Debug, Serialize)]
pub struct Report {
    model: String,
    quant: WeightQuantization,
    /// Median error in the logits of the two best tokens: ours, and theirs if it is known.
    median_error: f64,
    their_median_error: Option<f64>,
    /// Number of logits that were compared.
    logits: usize,
    /// How far apart two logits may be where answers diverge.
    allowed_gap: f64,
    equal: usize,
    passed: usize,
    pub answers: Vec<Answer>,
}

/// The comparison for one prompt.
#[derive(Debug, Serialize)]
pub struct Answer {
    text: String,
    tokens: usize,
    /// Both programs split the text into the same tokens.
    same_prompt: bool,
    ours: Vec<TokenId>,
    theirs: Vec<TokenId>,
    /// Where the answers diverge, and how far apart the two best logits are there in f32.
    diverges_at: Option<usize>,
    gap: Option<f64>,
    passes: bool,
}

/// The two best tokens after each position of an answer, with their logits.
type Best = Vec<[(TokenId, f32); 2]>;

/// Runs the comparison.
pub fn measure(options: &Options) -> anyhow::Result<Report> {
    let model = BenchmarkModelFiles::open(&options.model)?;
    let theirs = answers(options)?;
    let text = model.tokenizer()?;
    let ours = ask(&model, options, &theirs, text.eos())?;
    let best = {
        let mut plain = LogitsRunner::load_f32_reference(&model, &options.engine)?;
        theirs
            .iter()
            .map(|each| likeliest(&mut plain, each))
            .collect::<anyhow::Result<Vec<Best>>>()?
    };
    let errors = {
        let mut plain =
            LogitsRunner::load(&model, &options.engine.engine_options(options.quant, 1))?;
        let mut errors = Vec::new();
        for (each, best) in theirs.iter().zip(&best) {
            differences(&mut plain, each, best, &mut errors)?;
        }
        errors
    };
    let median_error = median(&errors).context("the file holds no answers")?;
    let their_median_error = median(&their_errors(&theirs, &best));
    let allowed_gap = median_error.max(their_median_error.unwrap_or(0.0)) * ERRORS;
    let mut out = Vec::new();
    for ((theirs, ours), best) in theirs.into_iter().zip(ours).zip(best) {
        let diverges_at = diverge(&ours, &theirs.answer);
        let gap = diverges_at
            .and_then(|at| best.get(at))
            .map(|[first, second]| f64::from(first.1 - second.1));
        let same_prompt = text
            .encode(&theirs.text)
            .is_ok_and(|prompt| prompt == theirs.prompt);
        let close = gap.is_some_and(|gap| gap <= allowed_gap);
        out.push(Answer {
            tokens: theirs.answer.len(),
            passes: same_prompt && (diverges_at.is_none() || close),
            text: theirs.text,
            theirs: theirs.answer,
            same_prompt,
            ours,
            diverges_at,
            gap,
        });
    }
    Ok(Report {
        model: model.name(),
        quant: options.quant,
        median_error,
        their_median_error,
        logits: errors.len(),
        allowed_gap,
        equal: out.iter().filter(|a| a.diverges_at.is_none()).count(),
        passed: out.iter().filter(|a| a.passes).count(),
        answers: out,
    })
}

fn answers(options: &Options) -> anyhow::Result<Vec<Theirs>> {
    let path = &options.against;
    let context = || format!("read the answers {}", path.display());
    let bytes = std::fs::metadata(path).with_context(context)?.len();
    ensure!(
        bytes <= ANSWERS_LIMIT,
        "{} has {bytes} bytes; the limit is {ANSWERS_LIMIT}",
        path.display()
    );
    let theirs: Vec<Theirs> = serde_json::from_slice(&std::fs::read(path).with_context(context)?)
        .with_context(context)?;
    for (i, each) in theirs.iter().enumerate() {
        ensure!(
            !each.prompt.is_empty(),
            "{}: answer {i} has no prompt",
            path.display()
        );
        ensure!(
            !each.answer.is_empty(),
            "{}: answer {i} has no tokens",
            path.display()
        );
    }
    Ok(theirs)
}

/// Our answers, at most as long as theirs, computed by the engine in one batch.
///
/// Their answers include the end token, but the engine does not return it. It is added here: theirs
/// if they ended at the same place, else the model's first.
fn ask(
    model: &BenchmarkModelFiles,
    options: &Options,
    theirs: &[Theirs],
    eos: &[TokenId],
) -> anyhow::Result<Vec<Vec<TokenId>>> {
    let mut driver = BenchmarkEngineDriver::start(
        model,
        &options.engine.engine_options(options.quant, theirs.len()),
    )?;
    let submit =
        |each: &Theirs| driver.submit(&each.prompt, each.answer.len(), 0.0, EosPolicy::Stop);
    let jobs: Vec<u64> = theirs.iter().map(submit).collect();
    let mut ours = vec![Vec::new(); theirs.len()];
    let mut ended = 0;
    while ended < theirs.len() {
        for (number, event) in driver.next_events()? {
            let at = jobs
                .iter()
                .position(|job| *job == number)
                .context("an event of no job")?;
            match event {
                JobEvent::Tokens { tokens, .. } => ours[at].extend(tokens),
                JobEvent::Done {
                    finish: FinishReason::Stop,
                    ..
                } => {
                    let their_end = theirs[at]
                        .answer
                        .get(ours[at].len())
                        .filter(|t| eos.contains(t));
                    ours[at].extend(their_end.or(eos.first()));
                    ended += 1;
                }
                JobEvent::Drafted(_) | JobEvent::Progress(_) | JobEvent::CacheHit(_) => {}
                JobEvent::Embeddings { .. } | JobEvent::Tuned(_) | JobEvent::Lost(_) => {
                    anyhow::bail!("a job for text got something else")
                }
                JobEvent::Done { .. } => ended += 1,
                JobEvent::Failed { reason, .. } | JobEvent::Refused { reason } => {
                    anyhow::bail!("a job failed: {reason}")
                }
            }
        }
    }
    Ok(ours)
}

/// The first place where two answers differ. If one is the beginning of the other, that is its end.
fn diverge(ours: &[TokenId], theirs: &[TokenId]) -> Option<usize> {
    let same = ours.iter().zip(theirs).take_while(|(a, b)| a == b).count();
    (same < ours.len().max(theirs.len())).then_some(same)
}

/// Prompt and answer without the last token, because nothing is predicted after it.
fn read(each: &Theirs) -> Vec<TokenId> {
    let mut tokens = each.prompt.clone();
    tokens.extend(&each.answer[..each.answer.len() - 1]);
    tokens
}

/// The two best tokens after each position of their answer.
fn likeliest(plain: &mut LogitsRunner, each: &Theirs) -> anyhow::Result<Best> {
    let mut best = Vec::with_capacity(each.answer.len());
    plain.for_each_logits(&read(each), |at, logits| {
        if at + 1 >= each.prompt.len() {
            best.push(two_best(logits).map(|token| (token, logits[token as usize])));
        }
    })?;
    Ok(best)
}

/// Errors of their logits against f32, for tokens that are among the two best in both.
fn their_errors(theirs: &[Theirs], exact: &[Best]) -> Vec<f64> {
    let mut errors = Vec::new();
    for (stated, exact) in theirs
        .iter()
        .zip(exact)
        .flat_map(|(each, exact)| each.best.iter().zip(exact))
    {
        for (token, logit) in stated {
            let exact = exact.iter().find(|(other, _)| other == token);
            errors.extend(exact.map(|(_, exact)| f64::from((logit - exact).abs())));
        }
    }
    errors
}

/// Adds the errors of our logits against f32, for the two best tokens.
fn differences(
    plain: &mut LogitsRunner,
    each: &Theirs,
    best: &Best,
    out: &mut Vec<f64>,
) -> anyhow::Result<()> {
    plain.for_each_logits(&read(each), |at, logits| {
        if let Some(best) = (at + 1)
            .checked_sub(each.prompt.len())
            .and_then(|at| best.get(at))
        {
            out.extend(
                best.iter()
                    .map(|(token, exact)| f64::from((logits[*token as usize] - exact).abs())),
            );
        }
    })
}

impl Report {
    /// Number of answers that do not pass.
    pub fn failed(&self) -> usize {
        self.answers.len() - self.passed
    }

    /// A table for people.
    pub fn text(&self) -> String {
        let mut out = String::new();
        let mut line = |text: String| writeln!(out, "{text}").expect("a string takes all");
        line(format!(
            "{}, {}: {} of {} answers are equal",
            self.model,
            self.quant,
            self.equal,
            self.answers.len()
        ));
        line(format!(
            "median error of {} logits: {:.4}, theirs {}; answers may diverge where logits are {:.4} apart",
            self.logits,
            self.median_error,
            self.their_median_error
                .map_or("unknown".to_owned(), |error| format!("{error:.4}")),
            self.allowed_gap
        ));
        for answer in &self.answers {
            let what = match (answer.diverges_at, answer.gap) {
                _ if !answer.same_prompt => "the prompt has other tokens".to_owned(),
                (None, _) => format!("equal, {} tokens", answer.tokens),
                (Some(at), Some(gap)) => {
                    format!("diverges at token {at} of {}, gap {gap:.4}", answer.tokens)
                }
                (Some(at), None) => format!("diverges at token {at}, where one answer ends"),
            };
            let begin: String = answer.text.chars().take(40).collect();
            line(format!(
                "{} {begin:<42}{what}",
                if answer.passes { "ok  " } else { "FAIL" }
            ));
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn their_errors_count_only_tokens_that_both_programs_rank() {
        let each = |best| Theirs {
            text: String::new(),
            prompt: vec![1],
            answer: vec![2],
            best,
        };
        let theirs = [each(vec![[(2, 4.0), (7, 3.5)]]), each(Vec::new())];
        let exact = [vec![[(2, 4.25), (3, 3.0)]], vec![[(2, 1.0), (3, 0.5)]]];
        assert_eq!(their_errors(&theirs, &exact), [0.25]);
    }

    #[test]
    fn answers_diverge_at_their_first_difference() {
        for (ours, theirs, at) in [
            (&[1, 2, 3][..], &[1, 2, 3][..], None),
            (&[1, 2, 3], &[1, 5, 3], Some(1)),
            (&[1, 2], &[1, 2, 3], Some(2)),
            (&[1, 2, 3], &[1, 2], Some(2)),
        ] {
            assert_eq!(diverge(ours, theirs), at);
        }
    }
}
