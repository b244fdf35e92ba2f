//! Writes a job's grammar for an external engine, which cannot use our matcher.
//!
//! What an engine cannot enforce is an error that names the keyword or construct. It is never left out.

mod from_lark;
mod from_regex;
mod from_schema;
mod numbers;
mod rules;

use izar_common::chat::OutputGrammar;
use llguidance::JsonCompileOptions;

use super::{json_schema, to_lark, tokens};
use rules::GbnfBuilder;

/// Writes a grammar in GBNF, for llama-server.
pub fn gbnf(grammar: &OutputGrammar) -> Result<String, String> {
    let mut rules = GbnfBuilder::default();
    let lark = to_lark(grammar).map_err(|error| error.to_string())?;
    let root = from_lark::convert(&mut rules, &lark)?;
    rules.to_gbnf(root)
}

/// Writes a grammar in Lark, for the llguidance in vLLM and SGLang.
pub fn lark(grammar: &OutputGrammar) -> Result<String, String> {
    let lark = to_lark(grammar).map_err(|error| error.to_string())?;
    // vLLM has llguidance 1.7, which refuses this option even at its default.
    let lark = lark.replace(r#","json_allow_general_unicode_escapes":false"#, "");
    Ok(tokens::bind_listed(&lark))
}

/// The grammar for checking an answer of an engine that has compiled the schema in its own way. It allows JSON's
/// white space and escapes, which Izar's own engine limits.
pub fn lenient(grammar: &OutputGrammar) -> OutputGrammar {
    if let OutputGrammar::Lark(lark) = grammar {
        let escapes = r#""json_allow_general_unicode_escapes":"#;
        return OutputGrammar::Lark(
            lark.replace(&format!("{escapes}false"), &format!("{escapes}true")),
        );
    }
    let (OutputGrammar::JsonObject | OutputGrammar::JsonSchema(_), Ok(mut schema)) =
        (grammar, json_schema(grammar))
    else {
        return grammar.clone();
    };
    let options = JsonCompileOptions {
        json_allow_general_unicode_escapes: true,
        ..Default::default()
    };
    options.apply_to(&mut schema);
    OutputGrammar::Lark(format!(
        "start: SPACE? value SPACE?\nvalue: %json {schema}\nSPACE: /[ \\n\\r\\t]+/"
    ))
}

#[cfg(test)]
pub(crate) mod tests;
