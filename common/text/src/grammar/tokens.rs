//! Lets tokens stand for the markers that our grammars spell out, such as `</think>`.
//!
//! A special token matches no text, so a grammar has to name it. vLLM and SGLang treat every added token
//! in angle brackets as special. llama.cpp needs their names instead. So a grammar lists its tokens in
//! comments, and can be rewritten for these engines without the tokenizer.

use izar_common::chat::Token;

use super::literal;
use super::style::{Marker, Style};

const NOTE: &str = "// token ";
/// The most markers that a format has.
const NOTES: usize = 8;

/// Names the special tokens in one of our grammars, and lists all.
pub fn bind_special(mut lark: String, style: &Style<'_>) -> String {
    let mut notes = String::new();
    for marker in style.format.all_markers() {
        let Some(Marker { token, special }) = (style.token)(marker) else {
            continue;
        };
        if special {
            lark = bind(&lark, marker, token);
        }
        notes += &format!("{NOTE}{token} {marker}\n");
    }
    lark + &notes
}

/// Also names the tokens that vLLM and SGLang take for special.
pub fn bind_listed(lark: &str) -> String {
    let tags = listed(lark).filter(|(_, marker)| marker.starts_with('<'));
    tags.fold(lark.to_owned(), |lark, (token, marker)| {
        bind(&lark, marker, token)
    })
}

/// The tokens that a grammar lists, with their names.
pub fn listed(lark: &str) -> impl Iterator<Item = (Token, &str)> {
    lark.lines().rev().take(NOTES).map_while(|line| {
        let (token, marker) = line.strip_prefix(NOTE)?.split_once(' ')?;
        Some((token.parse().ok()?, marker))
    })
}

fn bind(lark: &str, marker: &str, token: Token) -> String {
    let text = literal(marker);
    let rewrite = |line: &str| {
        if let Some(name) = line.strip_suffix(&format!("[lazy]: TEXT {text}"))
            && !name.ends_with("_spelled")
        {
            // The reader also takes a marker that is spelled out for one.
            format!("{name}: {name}_spelled | TEXT <[{token}]>\n{name}_spelled[lazy]: TEXT {text}")
        } else if line.starts_with("thought_begin[lazy]") && line.contains(marker) {
            format!("thought_begin: /\\n{{1,2}}/? <[{token}]>")
        } else if ["thought_begin:", "thought_end:", "thought_none:"]
            .iter()
            .any(|name| line.starts_with(name))
        {
            line.replace(&text, &format!("<[{token}]>"))
        } else {
            line.to_owned()
        }
    };
    lark.lines().map(|line| rewrite(line) + "\n").collect()
}
