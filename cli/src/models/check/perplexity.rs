//! How well a model predicts texts.
//!
//! Perplexity depends on the tokenizer, so the verdict rests on bits per byte. Only the built-in texts have
//! known bounds.

use std::f64::consts::LN_2;

use serde_json::json;

use super::progress;
use super::report::{Finding, Verdict};
use super::scores::{CHINESE, ENGLISH, Text};
use super::subject::Subject;

/// Bits per byte. A model with 135 million parameters needs about 0.9 for the English text, also in 4 bits.
const SOUND: f64 = 1.4;
const BROKEN: f64 = 2.0;
/// No model predicts an unseen text this well.
const IMPLAUSIBLE: f64 = 0.1;

pub async fn run(subject: &Subject<'_>, texts: &mut [Text]) -> anyhow::Result<Finding> {
    let mut finding = Finding::default();
    for text in texts {
        progress(subject, &format!("scoring {}", text.name));
        let name = &text.name;
        let scores = match text.score(subject.model(), subject.context).await {
            Ok(scores) => text.scores.insert(scores),
            Err(error) => {
                finding.add_error(&format!("{name}: "), &error);
                continue;
            }
        };
        let positions = scores.predictions.len();
        let Some(loss) = scores.loss() else {
            let detail = format!(
                "{name}: the engine cannot score a prompt; {positions} prefixes serve for the distance"
            );
            finding.add(Verdict::NotJudged, detail);
            continue;
        };

        let perplexity = loss.exp();
        let bits = loss / LN_2 * text.tokens.len() as f64 / text.content.len() as f64;
        let (verdict, remark) = judge(&text.content, bits);
        let first = if positions + 1 < text.tokens.len() {
            "its first "
        } else {
            ""
        };
        finding.add(verdict, format!("{name}: {perplexity:.2} over {first}{positions} tokens, {bits:.2} bits per byte{remark}"));
        finding.figures.push(json!({ "text": name, "perplexity": perplexity, "tokens": positions, "bits_per_byte": bits }));
    }
    Ok(finding)
}

fn judge(content: &str, bits_per_byte: f64) -> (Verdict, &'static str) {
    match content {
        ENGLISH | CHINESE if bits_per_byte < IMPLAUSIBLE => (
            Verdict::NotJudged,
            "; implausibly good, so try a text of your own with --text",
        ),
        ENGLISH | CHINESE if bits_per_byte <= SOUND => (Verdict::Passed, ""),
        ENGLISH if bits_per_byte <= BROKEN => (
            Verdict::NotJudged,
            "; very weak or damaged, which a reference can tell",
        ),
        ENGLISH => (
            Verdict::Failed,
            "; broken, since even tiny models do far better",
        ),
        CHINESE => (Verdict::NotJudged, "; weak in this language"),
        _ => (Verdict::NotJudged, "; only a reference can judge this"),
    }
}
