//! Checks batch invariance: whether each replica gives the same bits alone, in a batch and from its prefix cache.
//!
//! A prompt that is scored is always computed in full, so the result does not depend on earlier checks.

use anyhow::ensure;
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::deployment::{DeploymentUnderTest, is_deterministic};
use super::print_progress;
use super::report::{ModelCheckPartResult, ModelCheckVerdict};
use super::scores::EvaluationText;
use crate::models::evaluation::{EvaluationUnavailableError, ModelAnswer, ModelEvaluationClient};

/// Four blocks of the KV cache, and a part of a fifth.
const INVARIANCE_CHECK_PROMPT_TOKENS: usize = 70;
const INVARIANCE_CHECK_ANSWER_TOKENS: usize = 8;
/// Requests that are sent at once. Every second one has another prompt, so that a mix-up of batch rows shows.
const INVARIANCE_CHECK_BATCH_REQUESTS: usize = 8;
/// A busy worker may drop the prefix between two requests.
const PREFIX_CACHE_CHECK_ATTEMPTS: usize = 3;

pub async fn run(
    deployment: &DeploymentUnderTest<'_>,
    text: &EvaluationText,
) -> anyhow::Result<ModelCheckPartResult> {
    deployment.require_context(INVARIANCE_CHECK_PROMPT_TOKENS + INVARIANCE_CHECK_ANSWER_TOKENS)?;
    let prompt = &text.tokens[..text.tokens.len().min(INVARIANCE_CHECK_PROMPT_TOKENS)];
    let has_batches = deployment
        .view
        .as_ref()
        .is_none_or(|view| view.max_batch > 1);
    let mut part_result = ModelCheckPartResult::default();
    for model in deployment.replicas() {
        let name = model.replica.unwrap_or(model.name);
        print_progress(deployment, &format!("repeating a request on {name}"));
        let (batch_verdict, cache_verdict) = match check_replica(model, prompt, has_batches).await {
            Ok(verdicts) => verdicts,
            Err(error) => {
                part_result.add_error(&format!("{name}: "), &error);
                continue;
            }
        };
        let describe = |verdict| match verdict {
            ModelCheckVerdict::Passed => "equal",
            ModelCheckVerdict::Failed => "DIFFERENT",
            _ => "not judged",
        };
        part_result.add(
            batch_verdict.max(cache_verdict),
            format!(
                "{name}: {} in a batch, {} from the prefix cache",
                describe(batch_verdict),
                describe(cache_verdict)
            ),
        );
        part_result
            .figures
            .push(json!({ "replica": model.replica, "batch": batch_verdict, "prefix_cache": cache_verdict }));
    }
    Ok(part_result)
}

/// Repeats a request. Returns the verdicts for a batch and for the prefix cache.
async fn check_replica(
    model: ModelEvaluationClient<'_>,
    prompt: &[u32],
    has_batches: bool,
) -> anyhow::Result<(ModelCheckVerdict, ModelCheckVerdict)> {
    let first = model
        .complete(json!({ "prompt": prompt, "max_tokens": 1 }))
        .await?;
    ensure!(
        is_deterministic(&first.fingerprint),
        EvaluationUnavailableError("the engine does not promise equal results".into())
    );
    let alone = model.complete(request_body(prompt, true)).await?;

    let mut batch_verdict = ModelCheckVerdict::NotJudged;
    if has_batches {
        let prompts = (0..INVARIANCE_CHECK_BATCH_REQUESTS).map(|row| {
            if row % 2 == 0 {
                prompt
            } else {
                &prompt[row..2 * row + 1]
            }
        });
        let answers =
            try_join_all(prompts.map(|prompt| model.complete(request_body(prompt, true)))).await?;
        let verdicts = answers
            .iter()
            .step_by(2)
            .map(|answer| compare_logprobs(&alone, answer, 0));
        batch_verdict = verdicts.max().unwrap_or_default();
    }
    for _ in 0..PREFIX_CACHE_CHECK_ATTEMPTS {
        let cached_answer = model.complete(request_body(prompt, false)).await?;
        let verdict = compare_logprobs(&alone, &cached_answer, prompt.len());
        if cached_answer.cached_tokens > 0 || verdict == ModelCheckVerdict::Failed {
            return Ok((batch_verdict, verdict));
        }
    }
    Ok((batch_verdict, ModelCheckVerdict::NotJudged))
}

fn request_body(prompt: &[u32], echo: bool) -> Value {
    json!({ "prompt": prompt, "echo": echo, "logprobs": 5, "max_tokens": INVARIANCE_CHECK_ANSWER_TOKENS, "ignore_eos": true })
}

/// Compares the log-probabilities of two answers. `other` lacks the first `skipped` positions.
fn compare_logprobs(alone: &ModelAnswer, other: &ModelAnswer, skipped: usize) -> ModelCheckVerdict {
    let expected = alone.logprobs["top_logprobs"]
        .as_array()
        .and_then(|all| all.get(skipped..));
    match (expected, other.logprobs["top_logprobs"].as_array()) {
        _ if alone.fingerprint != other.fingerprint => ModelCheckVerdict::NotJudged,
        (Some(expected), Some(found)) if expected == found.as_slice() => ModelCheckVerdict::Passed,
        (Some(_), Some(_)) => ModelCheckVerdict::Failed,
        _ => ModelCheckVerdict::NotJudged,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_bit_counts_within_one_numerics_id() {
        let answer = |fingerprint: &str, logprob: f32| ModelAnswer {
            fingerprint: fingerprint.into(),
            logprobs: json!({ "top_logprobs": [{ "a": logprob }] }),
            ..ModelAnswer::default()
        };
        let verdict = |other| compare_logprobs(&answer("fp_1", -1.0), &other, 0);
        assert_eq!(verdict(answer("fp_1", -1.0)), ModelCheckVerdict::Passed);
        assert_eq!(
            verdict(answer("fp_1", (-1.0_f32).next_up())),
            ModelCheckVerdict::Failed
        );
        assert_eq!(verdict(answer("fp_2", -2.0)), ModelCheckVerdict::NotJudged);
    }
}
