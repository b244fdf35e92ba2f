//! A needle-in-a-haystack test: whether a model can still use a passage from the start of a long context.
//!
//! The passage lists unrelated words, and the prompt ends by beginning it again. Even tiny models go on
//! copying, without an instruction, so this tests positions and attention instead of skill.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;

use super::deployment::DeploymentUnderTest;
use super::print_progress;
use super::report::{ModelCheckMeasurements, ModelCheckPartResult, ModelCheckVerdict};
use super::scores::ENGLISH_SAMPLE_TEXT;
use crate::models::evaluation::{EvaluationUnavailableError, ModelEvaluationClient};

const NEEDLE_PREFIX: &str = "The secret words of the night watch are: walnut";
const NEEDLE_WORDS: [&str; 8] = [
    "violin", "tiger", "copper", "blanket", "planet", "lemon", "hammer", "jungle",
];
/// A word cannot be guessed, so recalling half of them proves that the model uses the passage.
const MIN_RECALLED_WORDS_TO_PASS: usize = 4;
const MAX_WORDS_FOR_FAILED_RECALL: usize = 1;

/// The first length shows whether the model can copy at all. Each further one is four times as long.
const MIN_RECALL_TEST_TOKENS: usize = 256;
const RECALL_ANSWER_TOKENS_PER_WORD: usize = 3;
/// The end of each length is left free for the answer.
const RECALL_RESERVED_ANSWER_TOKENS: usize = 64;

/// The tokens that prompts are made of.
struct RecallPromptParts {
    passage: Vec<u32>,
    filler: Vec<u32>,
    /// [`NEEDLE_PREFIX`], followed by none of the words, by one, and so on.
    cues: Vec<Vec<u32>>,
}

pub fn check_lengths(lengths: &[usize], max_context: usize) -> anyhow::Result<()> {
    ensure!(
        lengths
            .iter()
            .all(|length| (MIN_RECALL_TEST_TOKENS..=max_context).contains(length)),
        "--lengths must be from {MIN_RECALL_TEST_TOKENS} tokens to the deployment's context of {max_context}"
    );
    Ok(())
}

pub async fn run(
    deployment: &DeploymentUnderTest<'_>,
    requested_lengths: &[usize],
    budget: Duration,
    measurements: &mut ModelCheckMeasurements,
    reference: Option<&ModelCheckMeasurements>,
) -> anyhow::Result<ModelCheckPartResult> {
    deployment.require_context(MIN_RECALL_TEST_TOKENS)?;
    let prompt_parts = RecallPromptParts::new(deployment.model()).await?;
    let mut part_result = ModelCheckPartResult::default();
    let mut is_inconclusive = false;
    let mut seconds_per_token = 0.0;
    let part_started = Instant::now();
    for length in lengths_to_try(requested_lengths, deployment.max_context) {
        let time_left = if requested_lengths.is_empty() {
            budget.saturating_sub(part_started.elapsed())
        } else {
            Duration::MAX
        };
        let length_started = Instant::now();
        let mut recalled = None;
        if seconds_per_token * (length as f64) < time_left.as_secs_f64() {
            print_progress(deployment, &format!("recalling across {length} tokens"));
            recalled = tokio::time::timeout(
                time_left,
                prompt_parts.count_recalled_words(deployment.model(), length),
            )
            .await
            .ok();
        }
        let words = match recalled {
            Some(Ok(words)) => words,
            Some(Err(error)) => {
                part_result.add_error(&format!("{length} tokens: "), &error);
                break;
            }
            None => {
                part_result.details.push(format!(
                    "{length} tokens and more: not judged within the budget; use --lengths"
                ));
                break;
            }
        };
        // At the shortest length, decoding the answer takes most of the time, so it says little about prefill.
        if length > MIN_RECALL_TEST_TOKENS {
            seconds_per_token = length_started.elapsed().as_secs_f64() / length as f64;
        }

        measurements.recalled.insert(length, words);
        let reference_words =
            reference.and_then(|reference| reference.recalled.get(&length).copied());
        let (verdict, remark) = evaluate(
            words,
            measurements.recalled[&MIN_RECALL_TEST_TOKENS],
            reference_words,
        );
        is_inconclusive |= verdict == ModelCheckVerdict::NotJudged;
        part_result.add(
            verdict,
            format!(
                "{length} tokens: {words} of {} words{remark}",
                NEEDLE_WORDS.len()
            ),
        );
        part_result.figures.push(
            json!({ "tokens": length, "words": words, "of": NEEDLE_WORDS.len(), "reference": reference_words }),
        );
        if words <= MAX_WORDS_FOR_FAILED_RECALL && requested_lengths.is_empty() {
            break;
        }
    }

    if part_result.verdict == ModelCheckVerdict::Passed
        && (is_inconclusive || measurements.recalled.len() == 1)
    {
        part_result.verdict = ModelCheckVerdict::NotJudged;
    }
    Ok(part_result)
}

fn lengths_to_try(requested_lengths: &[usize], max_context: usize) -> BTreeSet<usize> {
    let mut lengths = BTreeSet::from([MIN_RECALL_TEST_TOKENS]);
    lengths.extend(
        requested_lengths
            .iter()
            .filter(|length| **length <= max_context),
    );
    if requested_lengths.is_empty() {
        let all =
            std::iter::successors(Some(MIN_RECALL_TEST_TOKENS), |length| length.checked_mul(4));
        lengths.extend(
            all.take_while(|length| *length < max_context)
                .chain([max_context]),
        );
    }
    lengths
}

fn evaluate(
    words: usize,
    words_at_min_length: usize,
    reference: Option<usize>,
) -> (ModelCheckVerdict, &'static str) {
    match reference {
        _ if words >= MIN_RECALLED_WORDS_TO_PASS => (ModelCheckVerdict::Passed, ""),
        Some(theirs) if theirs >= words + MIN_RECALLED_WORDS_TO_PASS => (
            ModelCheckVerdict::Failed,
            "; the reference recalls the passage",
        ),
        Some(_) => (
            ModelCheckVerdict::NotJudged,
            "; a weakness that the reference shares",
        ),
        None if words <= MAX_WORDS_FOR_FAILED_RECALL
            && words_at_min_length >= MIN_RECALLED_WORDS_TO_PASS =>
        {
            (
                ModelCheckVerdict::Failed,
                "; the start is lost: check the rotary settings, or lower --max-context",
            )
        }
        None => (
            ModelCheckVerdict::NotJudged,
            "; weak or damaged, which a reference can tell",
        ),
    }
}

impl RecallPromptParts {
    async fn new(model: ModelEvaluationClient<'_>) -> anyhow::Result<Self> {
        let mut cues = Vec::new();
        let mut text = NEEDLE_PREFIX.to_owned();
        for word in NEEDLE_WORDS {
            cues.push(model.tokenize(&format!("\n\n{text}"), false).await?);
            text = format!("{text} {word}");
        }
        Ok(Self {
            passage: model.tokenize(&format!("{text}.\n\n"), true).await?,
            filler: model.tokenize(ENGLISH_SAMPLE_TEXT, false).await?,
            cues,
        })
    }

    /// Counts the words that the model copies. After a wrong one, it is given the right one and goes on.
    async fn count_recalled_words(
        &self,
        model: ModelEvaluationClient<'_>,
        length: usize,
    ) -> anyhow::Result<usize> {
        let filler_tokens = length.saturating_sub(
            self.passage.len() + self.cues[0].len() + RECALL_RESERVED_ANSWER_TOKENS,
        );
        let mut context = self.passage.clone();
        context.extend(self.filler.iter().cycle().take(filler_tokens));

        let mut recalled = 0;
        let mut next_word = 0;
        while next_word < NEEDLE_WORDS.len() {
            let prompt = [context.as_slice(), self.cues[next_word].as_slice()].concat();
            let max_tokens = RECALL_ANSWER_TOKENS_PER_WORD * (NEEDLE_WORDS.len() - next_word);
            let answer = model
                .complete(json!({ "prompt": prompt, "max_tokens": max_tokens, "stop": ["."] }))
                .await?;
            ensure!(
                !answer.is_truncated
                    || answer.completion_tokens >= RECALL_ANSWER_TOKENS_PER_WORD as u64,
                EvaluationUnavailableError(
                    "the deployment's limit leaves no room for an answer".into()
                )
            );
            let answer_words = answer
                .text
                .split(|c: char| !c.is_alphabetic())
                .filter(|word| !word.is_empty());
            let correct = answer_words
                .zip(&NEEDLE_WORDS[next_word..])
                .take_while(|(word, expected)| word.eq_ignore_ascii_case(expected))
                .count();
            recalled += correct;
            next_word += correct + 1;
        }
        Ok(recalled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_fails_only_at_what_it_or_its_reference_can_do() {
        assert_eq!(evaluate(0, 8, None).0, ModelCheckVerdict::Failed);
        assert_eq!(evaluate(0, 0, Some(8)).0, ModelCheckVerdict::Failed);
        assert_eq!(evaluate(0, 0, None).0, ModelCheckVerdict::NotJudged);
        assert_eq!(evaluate(0, 8, Some(1)).0, ModelCheckVerdict::NotJudged);
        assert_eq!(evaluate(5, 8, Some(8)).0, ModelCheckVerdict::Passed);
    }

    #[test]
    fn lengths_end_with_the_whole_context() {
        assert_eq!(
            Vec::from_iter(lengths_to_try(&[], 8192)),
            [256, 1024, 4096, 8192]
        );
        assert_eq!(
            Vec::from_iter(lengths_to_try(&[900, 300], 8192)),
            [256, 300, 900]
        );
    }
}
