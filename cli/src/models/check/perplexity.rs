//! How well a model predicts texts.
//!
//! Perplexity depends on the tokenizer, so the verdict rests on bits per byte. Only the built-in texts have
//! known bounds.

use std::f64::consts::LN_2;

use serde_json::json;

use super::deployment::DeploymentUnderTest;
use super::print_progress;
use super::report::{ModelCheckPartResult, ModelCheckVerdict};
use super::scores::{CHINESE_SAMPLE_TEXT, ENGLISH_SAMPLE_TEXT, EvaluationText};

/// Bits per byte. A model with 135 million parameters needs about 0.9 for the English text, also in 4 bits.
const MAX_PASSING_BITS_PER_BYTE: f64 = 1.4;
const BROKEN_ABOVE_BITS_PER_BYTE: f64 = 2.0;
/// No model predicts an unseen text this well.
const MIN_PLAUSIBLE_BITS_PER_BYTE: f64 = 0.1;

pub async fn run(
    deployment: &DeploymentUnderTest<'_>,
    texts: &mut [EvaluationText],
) -> anyhow::Result<ModelCheckPartResult> {
    let mut part_result = ModelCheckPartResult::default();
    for text in texts {
        print_progress(deployment, &format!("scoring {}", text.name));
        let name = &text.name;
        let scores = match text.score(deployment.model(), deployment.max_context).await {
            Ok(scores) => text.scores.insert(scores),
            Err(error) => {
                part_result.add_error(&format!("{name}: "), &error);
                continue;
            }
        };
        let positions = scores.predictions.len();
        let Some(loss) = scores.loss() else {
            let detail = format!(
                "{name}: the engine cannot score a prompt; {positions} prefixes serve for the distance"
            );
            part_result.add(ModelCheckVerdict::NotJudged, detail);
            continue;
        };

        let perplexity = loss.exp();
        let bits_per_byte = loss / LN_2 * text.tokens.len() as f64 / text.content.len() as f64;
        let (verdict, remark) = evaluate(&text.content, bits_per_byte);
        let truncation_note = if positions + 1 < text.tokens.len() {
            "its first "
        } else {
            ""
        };
        part_result.add(verdict, format!("{name}: {perplexity:.2} over {truncation_note}{positions} tokens, {bits_per_byte:.2} bits per byte{remark}"));
        part_result.figures.push(json!({ "text": name, "perplexity": perplexity, "tokens": positions, "bits_per_byte": bits_per_byte }));
    }
    Ok(part_result)
}

fn evaluate(content: &str, bits_per_byte: f64) -> (ModelCheckVerdict, &'static str) {
    match content {
        ENGLISH_SAMPLE_TEXT | CHINESE_SAMPLE_TEXT
            if bits_per_byte < MIN_PLAUSIBLE_BITS_PER_BYTE =>
        {
            (
                ModelCheckVerdict::NotJudged,
                "; implausibly good, so try a text of your own with --text",
            )
        }
        ENGLISH_SAMPLE_TEXT | CHINESE_SAMPLE_TEXT if bits_per_byte <= MAX_PASSING_BITS_PER_BYTE => {
            (ModelCheckVerdict::Passed, "")
        }
        ENGLISH_SAMPLE_TEXT if bits_per_byte <= BROKEN_ABOVE_BITS_PER_BYTE => (
            ModelCheckVerdict::NotJudged,
            "; very weak or damaged, which a reference can tell",
        ),
        ENGLISH_SAMPLE_TEXT => (
            ModelCheckVerdict::Failed,
            "; broken, since even tiny models do far better",
        ),
        CHINESE_SAMPLE_TEXT => (ModelCheckVerdict::NotJudged, "; weak in this language"),
        _ => (
            ModelCheckVerdict::NotJudged,
            "; only a reference can judge this",
        ),
    }
}
