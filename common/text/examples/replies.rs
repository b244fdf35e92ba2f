//! Measures what it costs to parse the tool calls in an answer, for each format.
//!
//!     cargo run --release -p izar-text --example replies
//!
//! An answer has 2,000 tokens of text and a call with 2,000 tokens of arguments. A token has four
//! characters.

use std::hint::black_box;
use std::path::Path;
use std::time::Instant;

use izar_common::chat::ChatTool;
use izar_text::answer_parser::AnswerPartKind;
use izar_text::{ModelTokenizer, TokenizerBundle};
use serde_json::json;

const SECTION_TOKENS: usize = 2000;
const BENCH_ROUNDS: usize = 200;

/// Shows tools and calls, with the markers of a format in place of `MARKERS`.
const TOOL_CHAT_TEMPLATE: &str = "{% for t in tools or [] %}{{ t.function.name }}{% endfor %}\
    {% for m in messages %}{{ m.content }}{% for c in m.tool_calls or [] %}MARKERS{{ c.function.name }}\
    {{ c.function.arguments | tojson }}{% endfor %}{% endfor %}";

/// For each format, the markers that its templates write, and how a call begins and ends.
const TOOL_CALL_FORMATS: [(&str, &str, &str, &str); 6] = [
    (
        "Hermes",
        "",
        "<tool_call>\n{\"name\": \"note\", \"arguments\": {\"text\": \"",
        "\"}}\n</tool_call>",
    ),
    (
        "Qwen3-Coder",
        "<tool_call><function=>",
        "<tool_call>\n<function=note>\n<parameter=text>\n",
        "\n</parameter>\n</function>\n</tool_call>",
    ),
    (
        "Llama 3",
        "\"parameters\": ",
        "{\"name\": \"note\", \"parameters\": {\"text\": \"",
        "\"}}",
    ),
    (
        "Mistral",
        "[TOOL_CALLS][ARGS]",
        "[TOOL_CALLS]note[ARGS]{\"text\": \"",
        "\"}",
    ),
    (
        "DeepSeek V3",
        "<｜tool▁call▁begin｜>```json",
        "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>note\n```json\n{\"text\": \"",
        "\"}\n```<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
    ),
    (
        "DeepSeek V3.1",
        "<｜tool▁call▁begin｜>",
        "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>note<｜tool▁sep｜>{\"text\": \"",
        "\"}<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
    ),
];

fn main() -> anyhow::Result<()> {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
    let parameters = json!({"type": "object", "properties": {"text": {"type": "string"}}});
    let function = json!({"name": "note", "parameters": parameters});
    let tools = [ChatTool {
        name: "note".to_owned(),
        definition: json!({"type": "function", "function": function}),
    }];
    println!("{:15}{:>12}{:>12}", "µs a token", "text", "arguments");
    for (name, markers, begin, end) in TOOL_CALL_FORMATS {
        let mut bundle = TokenizerBundle::from_folder(&golden)?;
        bundle.chat_template = Some(TOOL_CHAT_TEMPLATE.replace("MARKERS", markers));
        let tokenizer = ModelTokenizer::new(&bundle)?;
        let prose: String = "All [work] is <b>here</b>, {a}.\n"
            .chars()
            .cycle()
            .take(4 * SECTION_TOKENS)
            .collect();
        let words: String = "So it was, and is. "
            .chars()
            .cycle()
            .take(4 * SECTION_TOKENS)
            .collect();
        let mut text_seconds = 0.0;
        let mut call_seconds = 0.0;
        for _ in 0..BENCH_ROUNDS {
            let mut reader = tokenizer
                .answer_parser(&[], &tools)
                .expect("there is a tool");
            let mut parts = Vec::new();
            let mut time_parsing = |answer: &str| {
                let pieces: Vec<&str> = split_like_tokens(answer);
                let started = Instant::now();
                for piece in pieces {
                    reader.push(piece, &mut parts);
                    black_box(&parts);
                }
                started.elapsed().as_secs_f64()
            };
            text_seconds += time_parsing(&prose);
            call_seconds += time_parsing(&format!("\n{begin}{words}{end}"));
            let called = parts
                .iter()
                .any(|part| part.kind == AnswerPartKind::Call(0));
            anyhow::ensure!(called, "{name}: the call was not found");
        }
        let micros_per_token = 1e6 / (SECTION_TOKENS * BENCH_ROUNDS) as f64;
        println!(
            "{name:15}{:12.3}{:12.3}",
            text_seconds * micros_per_token,
            call_seconds * micros_per_token
        );
    }
    Ok(())
}

/// Cuts an answer as tokens do.
fn split_like_tokens(mut text: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    while !text.is_empty() {
        let end = text.char_indices().nth(4).map_or(text.len(), |(at, _)| at);
        let (piece, rest) = text.split_at(end);
        pieces.push(piece);
        text = rest;
    }
    pieces
}
