//! Whether each replica gives the same bits alone, in a batch and from its prefix cache.
//!
//! A prompt that is scored is always computed in full, so the result does not depend on earlier checks.

use anyhow::ensure;
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::progress;
use super::report::{Finding, Verdict};
use super::scores::Text;
use super::subject::{Subject, is_exact};
use crate::models::trial::{Answer, Model, Unavailable};

/// Four blocks of the cache, and a part of a fifth.
const PROMPT_TOKENS: usize = 70;
const ANSWER_TOKENS: usize = 8;
/// Requests at once. Every second one has another prompt, so that a mix-up of rows shows.
const BATCH: usize = 8;
/// A busy worker may drop the prefix between two requests.
const CACHE_ATTEMPTS: usize = 3;

pub async fn run(subject: &Subject<'_>, text: &Text) -> anyhow::Result<Finding> {
    subject.require_context(PROMPT_TOKENS + ANSWER_TOKENS)?;
    let prompt = &text.tokens[..text.tokens.len().min(PROMPT_TOKENS)];
    let has_batches = subject.view.as_ref().is_none_or(|view| view.max_batch > 1);
    let mut finding = Finding::default();
    for model in subject.replicas() {
        let name = model.replica.unwrap_or(model.name);
        progress(subject, &format!("repeating a request on {name}"));
        let (batch, cache) = match repeat(model, prompt, has_batches).await {
            Ok(found) => found,
            Err(error) => {
                finding.add_error(&format!("{name}: "), &error);
                continue;
            }
        };
        let word = |verdict| match verdict {
            Verdict::Passed => "equal",
            Verdict::Failed => "DIFFERENT",
            _ => "not judged",
        };
        finding.add(
            batch.max(cache),
            format!(
                "{name}: {} in a batch, {} from the prefix cache",
                word(batch),
                word(cache)
            ),
        );
        finding
            .figures
            .push(json!({ "replica": model.replica, "batch": batch, "prefix_cache": cache }));
    }
    Ok(finding)
}

/// Returns the verdicts for a batch and for the cache.
async fn repeat(
    model: Model<'_>,
    prompt: &[u32],
    has_batches: bool,
) -> anyhow::Result<(Verdict, Verdict)> {
    let first = model
        .complete(json!({ "prompt": prompt, "max_tokens": 1 }))
        .await?;
    ensure!(
        is_exact(&first.fingerprint),
        Unavailable("the engine does not promise equal results".into())
    );
    let alone = model.complete(request(prompt, true)).await?;

    let mut batch = Verdict::NotJudged;
    if has_batches {
        let prompts = (0..BATCH).map(|row| {
            if row % 2 == 0 {
                prompt
            } else {
                &prompt[row..2 * row + 1]
            }
        });
        let answers =
            try_join_all(prompts.map(|prompt| model.complete(request(prompt, true)))).await?;
        let verdicts = answers
            .iter()
            .step_by(2)
            .map(|answer| compare(&alone, answer, 0));
        batch = verdicts.max().unwrap_or_default();
    }
    for _ in 0..CACHE_ATTEMPTS {
        let again = model.complete(request(prompt, false)).await?;
        let verdict = compare(&alone, &again, prompt.len());
        if again.cached_tokens > 0 || verdict == Verdict::Failed {
            return Ok((batch, verdict));
        }
    }
    Ok((batch, Verdict::NotJudged))
}

fn request(prompt: &[u32], echo: bool) -> Value {
    json!({ "prompt": prompt, "echo": echo, "logprobs": 5, "max_tokens": ANSWER_TOKENS, "ignore_eos": true })
}

/// `other` lacks the first `skipped` positions.
fn compare(alone: &Answer, other: &Answer, skipped: usize) -> Verdict {
    let expected = alone.logprobs["top_logprobs"]
        .as_array()
        .and_then(|all| all.get(skipped..));
    match (expected, other.logprobs["top_logprobs"].as_array()) {
        _ if alone.fingerprint != other.fingerprint => Verdict::NotJudged,
        (Some(expected), Some(found)) if expected == found.as_slice() => Verdict::Passed,
        (Some(_), Some(_)) => Verdict::Failed,
        _ => Verdict::NotJudged,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_bit_counts_within_one_numerics_id() {
        let answer = |fingerprint: &str, logprob: f32| Answer {
            fingerprint: fingerprint.into(),
            logprobs: json!({ "top_logprobs": [{ "a": logprob }] }),
            ..Answer::default()
        };
        let verdict = |other| compare(&answer("fp_1", -1.0), &other, 0);
        assert_eq!(verdict(answer("fp_1", -1.0)), Verdict::Passed);
        assert_eq!(
            verdict(answer("fp_1", (-1.0_f32).next_up())),
            Verdict::Failed
        );
        assert_eq!(verdict(answer("fp_2", -2.0)), Verdict::NotJudged);
    }
}
