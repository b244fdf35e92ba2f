//! How a model marks its calls and its thinking, and how a grammar spells those markers: as tokens
//! where the vocabulary has them, and as text otherwise.

use izar_common::chat::Token;

use super::literal;
use crate::reply::{Format, Thinking};

/// How a model writes calls.
pub struct Style<'a> {
    pub format: Format,
    pub thinking: Thinking,
    /// Finds the token that is a marker, if the vocabulary has it.
    pub token: &'a dyn Fn(&str) -> Option<Marker>,
}

/// The token of a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Marker {
    pub token: Token,
    /// Its text is not part of an answer.
    pub special: bool,
}

/// Writes a text as a sequence of literals and tokens, each with a space after it.
pub fn sequence(text: &str, style: &Style<'_>) -> String {
    let mut written = String::new();
    let mut rest = text;
    while !rest.is_empty() {
        let markers = style.format.markers().iter();
        let first = markers
            .filter_map(|marker| Some((rest.find(marker)?, *marker, (style.token)(marker)?)))
            .min();
        let (text, after) = match first {
            Some((at, marker, _)) => (&rest[..at], &rest[at + marker.len()..]),
            None => (rest, ""),
        };
        if !text.is_empty() {
            written += &format!("{} ", literal(text));
        }
        if let Some((.., Marker { token, .. })) = first {
            written += &format!("<[{token}]> ");
        }
        rest = after;
    }
    written
}
