//! Lets tokens stand for the markers that our grammars spell out, such as `</think>`.
//!
//! A special token matches no text, so a grammar has to name it. vLLM and SGLang treat every added token
//! in angle brackets as special. llama.cpp needs their names instead. So a grammar lists its tokens in
//! comments, and can be rewritten for these engines without the tokenizer.

use izar_common::chat::TokenId;

use super::lark_literal;
use super::style::{MarkerToken, ToolAndThinkingSyntax};

const GRAMMAR_TOKEN_COMMENT_PREFIX: &str = "// token ";
/// The most markers that a format has.
const MAX_GRAMMAR_MARKER_TOKENS: usize = 8;

/// Binds the markers that are special tokens to their ids in one of our grammars, and lists all marker tokens in
/// comments.
pub fn bind_special(mut lark: String, style: &ToolAndThinkingSyntax<'_>) -> String {
    let mut comments = String::new();
    for marker in style.format.all_markers() {
        let Some(MarkerToken { token, is_special }) = (style.find_marker)(marker) else {
            continue;
        };
        if is_special {
            lark = bind(&lark, marker, token);
        }
        comments += &format!("{GRAMMAR_TOKEN_COMMENT_PREFIX}{token} {marker}\n");
    }
    lark + &comments
}

/// Also binds the listed tokens that vLLM and SGLang treat as special.
pub fn bind_listed(lark: &str) -> String {
    let tags = listed_tokens(lark).filter(|(_, marker)| marker.starts_with('<'));
    tags.fold(lark.to_owned(), |lark, (token, marker)| {
        bind(&lark, marker, token)
    })
}

/// The tokens that a grammar lists, with their names.
pub fn listed_tokens(lark: &str) -> impl Iterator<Item = (TokenId, &str)> {
    lark.lines()
        .rev()
        .take(MAX_GRAMMAR_MARKER_TOKENS)
        .map_while(|line| {
            let (token, marker) = line
                .strip_prefix(GRAMMAR_TOKEN_COMMENT_PREFIX)?
                .split_once(' ')?;
            Some((token.parse().ok()?, marker))
        })
}

fn bind(lark: &str, marker: &str, token: TokenId) -> String {
    let text = lark_literal(marker);
    let rewrite = |line: &str| {
        if let Some(name) = line.strip_suffix(&format!("[lazy]: TEXT {text}"))
            && !name.ends_with("_spelled")
        {
            // The answer parser also accepts a marker that is spelled out as text.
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
