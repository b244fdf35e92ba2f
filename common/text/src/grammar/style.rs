//! How a model marks its calls and its thinking, and how a grammar spells those markers: as tokens
//! where the vocabulary has them, and as text otherwise.

use izar_common::chat::TokenId;

use super::lark_literal;
use crate::answer_parser::{ThinkingMode, ToolCallFormat};

/// How a model writes tool calls and thinking, and which of its markers are tokens.
pub struct ToolAndThinkingSyntax<'a> {
    pub format: ToolCallFormat,
    pub thinking: ThinkingMode,
    /// Finds the token that is a marker, if the vocabulary has it.
    pub find_marker: &'a dyn Fn(&str) -> Option<MarkerToken>,
}

/// The token of a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MarkerToken {
    pub token: TokenId,
    /// The token is special: its text is not part of an answer.
    pub is_special: bool,
}

/// Writes a text as a sequence of literals and tokens, each with a space after it.
pub fn lark_sequence(text: &str, style: &ToolAndThinkingSyntax<'_>) -> String {
    let mut lark = String::new();
    let mut rest = text;
    while !rest.is_empty() {
        let markers = style.format.markers().iter();
        let first = markers
            .filter_map(|marker| Some((rest.find(marker)?, *marker, (style.find_marker)(marker)?)))
            .min();
        let (text, after) = match first {
            Some((at, marker, _)) => (&rest[..at], &rest[at + marker.len()..]),
            None => (rest, ""),
        };
        if !text.is_empty() {
            lark += &format!("{} ", lark_literal(text));
        }
        if let Some((.., MarkerToken { token, .. })) = first {
            lark += &format!("<[{token}]> ");
        }
        rest = after;
    }
    lark
}
