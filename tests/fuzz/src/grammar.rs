//! Grammars for structured output, as a controller checks them and writes them for external engines.

use izar_common::chat::OutputGrammar;
use izar_text::grammar::{self, export};

use crate::first_line;

/// The first line names the kind of grammar. GBNF and Lark are one kind.
pub fn grammar(input: &[u8]) {
    let (kind, text) = first_line(input);
    let text = String::from_utf8_lossy(text).into_owned();
    let grammar = match kind {
        b"schema" => OutputGrammar::JsonSchema(text),
        b"regex" => OutputGrammar::Regex(text),
        b"choice" => OutputGrammar::Choice(text.lines().map(str::to_owned).collect()),
        _ => OutputGrammar::Lark(text),
    };
    if grammar::check(&grammar).is_err() {
        return;
    }
    export::lark(&grammar).expect("whatever we can enforce can be written in Lark");

    // Our reader of GBNF checks our writer. Only its limit on length is narrower than llama.cpp's.
    if let Ok(gbnf) = export::gbnf(&grammar)
        && gbnf.len() <= grammar::MAX_LARK_BYTES
    {
        let read = export::lark(&OutputGrammar::Lark(gbnf.clone()));
        assert!(read.is_ok_and(|lark| lark.starts_with("start: ")), "{gbnf}");
    }
}
