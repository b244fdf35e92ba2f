//! Whether a passage at the start of a long context still reaches its end.
//!
//! The passage lists unrelated words, and the prompt ends by beginning it again. Even tiny models go on
//! copying, without an instruction, so this tests positions and attention instead of skill.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;

use super::progress;
use super::report::{Evidence, Finding, Verdict};
use super::scores::ENGLISH;
use super::subject::Subject;
use crate::models::trial::{Model, Unavailable};

const OPENING: &str = "The secret words of the night watch are: walnut";
const WORDS: [&str; 8] = [
    "violin", "tiger", "copper", "blanket", "planet", "lemon", "hammer", "jungle",
];
/// A word cannot be guessed, so half of them prove that the passage is used.
const USED: usize = 4;
const LOST: usize = 1;

/// The first length shows whether the model can copy at all. Each further one is four times as long.
const SHORTEST: usize = 256;
const TOKENS_PER_WORD: usize = 3;
/// The end of each length is left free for the answer.
const ANSWER_TOKENS: usize = 64;

/// The tokens that prompts are made of.
struct Pieces {
    passage: Vec<u32>,
    filler: Vec<u32>,
    /// The opening, followed by none of the words, by one, and so on.
    cues: Vec<Vec<u32>>,
}

pub fn check_lengths(lengths: &[usize], context: usize) -> anyhow::Result<()> {
    ensure!(
        lengths
            .iter()
            .all(|length| (SHORTEST..=context).contains(length)),
        "--lengths must be from {SHORTEST} tokens to the deployment's context of {context}"
    );
    Ok(())
}

pub async fn run(
    subject: &Subject<'_>,
    given: &[usize],
    budget: Duration,
    evidence: &mut Evidence,
    reference: Option<&Evidence>,
) -> anyhow::Result<Finding> {
    subject.require_context(SHORTEST)?;
    let pieces = Pieces::new(subject.model()).await?;
    let mut finding = Finding::default();
    let mut is_open = false;
    let mut seconds_per_token = 0.0;
    let began = Instant::now();
    for length in lengths(given, subject.context) {
        let left = match given.is_empty() {
            true => budget.saturating_sub(began.elapsed()),
            false => Duration::MAX,
        };
        let started = Instant::now();
        let mut recalled = None;
        if seconds_per_token * (length as f64) < left.as_secs_f64() {
            progress(subject, &format!("recalling across {length} tokens"));
            recalled = tokio::time::timeout(left, pieces.recall(subject.model(), length))
                .await
                .ok();
        }
        let words = match recalled {
            Some(Ok(words)) => words,
            Some(Err(error)) => {
                finding.add_error(&format!("{length} tokens: "), &error);
                break;
            }
            None => {
                finding.details.push(format!(
                    "{length} tokens and more: not judged within the budget; use --lengths"
                ));
                break;
            }
        };
        // The time of the shortest is mostly that of its answer.
        if length > SHORTEST {
            seconds_per_token = started.elapsed().as_secs_f64() / length as f64;
        }

        evidence.recalled.insert(length, words);
        let theirs = reference.and_then(|reference| reference.recalled.get(&length).copied());
        let (verdict, remark) = judge(words, evidence.recalled[&SHORTEST], theirs);
        is_open |= verdict == Verdict::NotJudged;
        finding.add(
            verdict,
            format!("{length} tokens: {words} of {} words{remark}", WORDS.len()),
        );
        finding.figures.push(
            json!({ "tokens": length, "words": words, "of": WORDS.len(), "reference": theirs }),
        );
        if words <= LOST && given.is_empty() {
            break;
        }
    }

    if finding.verdict == Verdict::Passed && (is_open || evidence.recalled.len() == 1) {
        finding.verdict = Verdict::NotJudged;
    }
    Ok(finding)
}

fn lengths(given: &[usize], context: usize) -> BTreeSet<usize> {
    let mut lengths = BTreeSet::from([SHORTEST]);
    lengths.extend(given.iter().filter(|length| **length <= context));
    if given.is_empty() {
        let all = std::iter::successors(Some(SHORTEST), |length| length.checked_mul(4));
        lengths.extend(all.take_while(|length| *length < context).chain([context]));
    }
    lengths
}

fn judge(words: usize, at_shortest: usize, reference: Option<usize>) -> (Verdict, &'static str) {
    match reference {
        _ if words >= USED => (Verdict::Passed, ""),
        Some(theirs) if theirs >= words + USED => {
            (Verdict::Failed, "; the reference recalls the passage")
        }
        Some(_) => (Verdict::NotJudged, "; a weakness that the reference shares"),
        None if words <= LOST && at_shortest >= USED => (
            Verdict::Failed,
            "; the start is lost: check the rotary settings, or lower --max-context",
        ),
        None => (
            Verdict::NotJudged,
            "; weak or damaged, which a reference can tell",
        ),
    }
}

impl Pieces {
    async fn new(model: Model<'_>) -> anyhow::Result<Self> {
        let mut cues = Vec::new();
        let mut text = OPENING.to_owned();
        for word in WORDS {
            cues.push(model.tokenize(&format!("\n\n{text}"), false).await?);
            text = format!("{text} {word}");
        }
        Ok(Self {
            passage: model.tokenize(&format!("{text}.\n\n"), true).await?,
            filler: model.tokenize(ENGLISH, false).await?,
            cues,
        })
    }

    /// Counts the words that the model copies. After a wrong one, it is given the right one and goes on.
    async fn recall(&self, model: Model<'_>, length: usize) -> anyhow::Result<usize> {
        let room = length.saturating_sub(self.passage.len() + self.cues[0].len() + ANSWER_TOKENS);
        let mut context = self.passage.clone();
        context.extend(self.filler.iter().cycle().take(room));

        let mut recalled = 0;
        let mut next = 0;
        while next < WORDS.len() {
            let prompt = [context.as_slice(), self.cues[next].as_slice()].concat();
            let max_tokens = TOKENS_PER_WORD * (WORDS.len() - next);
            let answer = model
                .complete(json!({ "prompt": prompt, "max_tokens": max_tokens, "stop": ["."] }))
                .await?;
            ensure!(
                !answer.is_cut || answer.tokens >= TOKENS_PER_WORD as u64,
                Unavailable("the deployment's limit leaves no room for an answer".into())
            );
            let written = answer
                .text
                .split(|c: char| !c.is_alphabetic())
                .filter(|word| !word.is_empty());
            let right = written
                .zip(&WORDS[next..])
                .take_while(|(word, wanted)| word.eq_ignore_ascii_case(wanted))
                .count();
            recalled += right;
            next += right + 1;
        }
        Ok(recalled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_fails_only_at_what_it_or_its_reference_can_do() {
        assert_eq!(judge(0, 8, None).0, Verdict::Failed);
        assert_eq!(judge(0, 0, Some(8)).0, Verdict::Failed);
        assert_eq!(judge(0, 0, None).0, Verdict::NotJudged);
        assert_eq!(judge(0, 8, Some(1)).0, Verdict::NotJudged);
        assert_eq!(judge(5, 8, Some(8)).0, Verdict::Passed);
    }

    #[test]
    fn lengths_end_with_the_whole_context() {
        assert_eq!(Vec::from_iter(lengths(&[], 8192)), [256, 1024, 4096, 8192]);
        assert_eq!(Vec::from_iter(lengths(&[900, 300], 8192)), [256, 300, 900]);
    }
}
