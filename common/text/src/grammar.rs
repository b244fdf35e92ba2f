//! Constrained decoding: compiles a grammar, the form that a whole answer must have, into masks over a model's tokens.
//! Only this module uses `llguidance`.
//!
//! A controller compiles each grammar once without a vocabulary ([`check`]), so that unsupported
//! schemas are refused before anything is computed. A worker compiles it again for its model's
//! tokens. The limits below bound what a schema may cost. They count work, not time, so that every
//! machine decides the same.

pub(crate) mod calls;
pub mod export;
mod gbnf;
mod relax;
mod resource_limits;
mod simplify;
pub(crate) mod style;
pub(crate) mod thinking;
mod tokens;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use izar_common::chat::{OutputGrammar, TokenId};
use llguidance::api::{ParserLimits, TopLevelGrammar};
use llguidance::toktrie::{ApproximateTokEnv, SimpleVob, TokEnv, TokRxInfo, TokTrie};
use llguidance::{JsonCompileOptions, ParserFactory, regex_to_lark};
use serde_json::{Value, json};

use crate::ModelTokenizer;
pub use calls::{ToolCallGrammar, ToolCallGrammarOptions};
pub use thinking::ThinkingGrammarParts;

/// The longest JSON schema in bytes: far more than people write by hand, and it still compiles
/// within the limits below.
pub const MAX_SCHEMA_BYTES: usize = 64 << 10;
/// The longest regular expression in bytes.
pub const MAX_REGEX_BYTES: usize = 4 << 10;
/// The longest list of choices and the longest Lark grammar in bytes. A grammar for tool calls
/// contains the schemas of all tools.
pub const MAX_LARK_BYTES: usize = 256 << 10;
/// The most work to build a grammar's lexer; about 20 ms.
const MAX_GRAMMAR_COMPILE_FUEL: u64 = 1_000_000;
/// The most symbols in a compiled grammar. The largest useful schemas known have twice as many, in
/// megabytes of JSON.
const MAX_GRAMMAR_SYMBOLS: usize = 100_000;
/// The most lexer states while an answer is written. Each takes one or two kilobytes, so 20 MB for
/// a sequence.
const MAX_LEXER_STATES: usize = 10_000;
/// The most work for one mask: about 14 ms in the lexer and 2.5 ms in the parser. If a grammar
/// needs more, its request fails.
const MAX_MASK_LEXER_FUEL: u64 = 200_000;
const MAX_MASK_PARSER_ITEMS: usize = 50_000;
/// White space between the parts of JSON: enough for deep indentation, but bounded, so that a model
/// cannot write white space forever.
const JSON_WHITESPACE_REGEX: &str = r"[\x20\x0A\x0D\x09]{1,40}";
/// How many bytes of an answer [`check`] writes: past the first bracket, where an object's
/// properties begin.
const GRAMMAR_DRY_RUN_OUTPUT_BYTES: usize = 4;
/// The most characters of the compiler's reason that clients see.
const MAX_GRAMMAR_ERROR_CHARS: usize = 400;

/// Why a grammar cannot be enforced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it has {bytes} bytes; at most {limit} are allowed")]
    TooLong { bytes: usize, limit: usize },
    #[error("it is not valid JSON: {0}")]
    Json(String),
    #[error("a schema must be a JSON object")]
    NotAnObject,
    /// The grammar requires something impossible, unsupported or too expensive.
    #[error("{0}")]
    Refused(String),
    /// The model has no end token, so the grammar could never allow the answer to end.
    #[error("the model's tokenizer names no end token")]
    NoEosToken,
    /// Vocabularies of bytes need not have all 256: SmolLM2 lacks 21.
    #[error("the model has no tokens for the character {0:?}")]
    Character(char),
    #[error("none of the tools may be called")]
    NoTool,
    /// The arguments of a tool cannot be enforced.
    #[error("`tools[{index}].function.parameters`: {error}")]
    Tool { index: usize, error: Box<Error> },
}

impl Error {
    fn for_tool(self, index: usize) -> Self {
        let error = Box::new(self);
        Self::Tool { index, error }
    }
}

/// Checks that a model has tokens for the characters that a grammar names. Otherwise an answer could
/// get to a point where no token fits.
pub fn check_characters(grammar: &OutputGrammar, text: &ModelTokenizer) -> Result<(), Error> {
    let is_rare = |c: &char| !(' '..='~').contains(c) && !c.is_ascii_whitespace();
    let rare: BTreeSet<char> = source_texts(grammar)
        .iter()
        .flat_map(|text| text.chars())
        .filter(is_rare)
        .collect();
    if rare.is_empty() {
        return Ok(());
    }
    let mut has_byte = [false; 256];
    for token in 0..text.vocab_size() {
        for byte in text.token_bytes(token) {
            has_byte[usize::from(*byte)] = true;
        }
    }
    let has_tokens = |c: &char| {
        c.to_string()
            .bytes()
            .all(|byte| has_byte[usize::from(byte)])
    };
    match rare.into_iter().find(|c| !has_tokens(c)) {
        Some(character) => Err(Error::Character(character)),
        None => Ok(()),
    }
}

/// Compiles grammars for one vocabulary. Created once for a model, which takes some hundred
/// milliseconds if the vocabulary is large.
pub struct GrammarCompiler {
    factory: ParserFactory,
}

impl GrammarCompiler {
    /// Creates a compiler for a model's tokens. Apart from end tokens, special tokens are never
    /// part of an answer.
    pub fn new(tokenizer: &ModelTokenizer) -> Result<Self, Error> {
        let &[eos, ..] = tokenizer.eos() else {
            return Err(Error::NoEosToken);
        };
        let words: Vec<Vec<u8>> = (0..tokenizer.vocab_size())
            .map(|token| tokenizer.token_bytes(token).to_vec())
            .collect();
        let trie = TokTrie::from(&TokRxInfo::new(tokenizer.vocab_size(), eos), &words)
            .with_eos_tokens(tokenizer.eos());
        // "Approximate" means that the model chooses how required text is split into tokens, as it
        // does in free text.
        Self::from_token_env(Arc::new(ApproximateTokEnv::new(trie)))
    }

    fn from_token_env(tokens: TokEnv) -> Result<Self, Error> {
        let mut factory = ParserFactory::new_simple(&tokens).map_err(|e| to_refusal(&e))?;
        factory.quiet();
        *factory.limits_mut() = ParserLimits {
            initial_lexer_fuel: MAX_GRAMMAR_COMPILE_FUEL,
            max_grammar_size: MAX_GRAMMAR_SYMBOLS,
            max_lexer_states: MAX_LEXER_STATES,
            step_lexer_fuel: MAX_MASK_LEXER_FUEL,
            step_max_items: MAX_MASK_PARSER_ITEMS,
            verbose_errors: false,
            ..ParserLimits::default()
        };
        Ok(Self { factory })
    }

    /// Compiles a grammar. Takes up to about 300 ms of CPU time.
    pub fn compile(&self, grammar: &OutputGrammar) -> Result<GrammarMatcher, Error> {
        let bytes = source_texts(grammar).iter().map(String::len).sum();
        let matcher =
            resource_limits::compile(&self.factory, to_top_level_grammar(grammar)?, bytes)?;
        match matcher.get_error() {
            Some(reason) => Err(Error::Refused(shorten_reason(&reason))),
            None => Ok(GrammarMatcher(Box::new(matcher))),
        }
    }
}

/// Checks whether a grammar can be enforced, independently of the model. Compiles it over single
/// bytes and writes the beginning of an answer, because much of the work only happens then. Takes
/// up to about 300 ms of CPU time for the largest schemas.
pub fn check(grammar: &OutputGrammar) -> Result<(), Error> {
    static BYTE_LEVEL_COMPILER: OnceLock<Result<GrammarCompiler, Error>> = OnceLock::new();
    let compiler = BYTE_LEVEL_COMPILER
        .get_or_init(|| GrammarCompiler::from_token_env(ApproximateTokEnv::single_byte_env()));
    let mut matcher = compiler.as_ref().map_err(Clone::clone)?.compile(grammar)?;
    for _ in 0..GRAMMAR_DRY_RUN_OUTPUT_BYTES {
        let mask = matcher.compute_mask()?;
        let Some(byte) = (0..=TokenId::from(u8::MAX)).find(|byte| mask.contains(*byte)) else {
            break;
        };
        matcher.accept(&[byte])?;
    }
    Ok(())
}

/// The texts of a grammar as the client wrote them.
fn source_texts(grammar: &OutputGrammar) -> &[String] {
    match grammar {
        OutputGrammar::JsonObject => &[],
        OutputGrammar::JsonSchema(text)
        | OutputGrammar::Regex(text)
        | OutputGrammar::Lark(text) => std::slice::from_ref(text),
        OutputGrammar::Choice(texts) => &texts[..],
    }
}

fn to_top_level_grammar(grammar: &OutputGrammar) -> Result<TopLevelGrammar, Error> {
    match grammar {
        OutputGrammar::JsonObject | OutputGrammar::JsonSchema(_) => {
            Ok(TopLevelGrammar::from_json_schema(json_schema(grammar)?))
        }
        OutputGrammar::Regex(_) | OutputGrammar::Choice(_) | OutputGrammar::Lark(_) => {
            Ok(TopLevelGrammar::from_lark(to_lark(grammar)?))
        }
    }
}

/// The schema of an answer that is JSON.
fn json_schema(grammar: &OutputGrammar) -> Result<Value, Error> {
    let mut schema = match grammar {
        OutputGrammar::JsonSchema(schema) => {
            check_length(schema, MAX_SCHEMA_BYTES)?;
            serde_json::from_str(schema).map_err(|e| Error::Json(e.to_string()))?
        }
        _ => json!({"type": "object"}),
    };
    if !schema.is_object() {
        return Err(Error::NotAnObject);
    }
    simplify::remove_no_op_keywords(&mut schema);
    Ok(with_options(schema))
}

/// Sets the compiler's options in a schema. Those that a client puts there would override the limits
/// above.
fn with_options(mut schema: Value) -> Value {
    let options = JsonCompileOptions {
        whitespace_pattern: Some(JSON_WHITESPACE_REGEX.to_owned()),
        ..Default::default()
    };
    options.apply_to(&mut schema);
    schema
}

/// Converts any grammar to llguidance's dialect of Lark.
fn to_lark(grammar: &OutputGrammar) -> Result<String, Error> {
    match grammar {
        OutputGrammar::JsonObject | OutputGrammar::JsonSchema(_) => {
            Ok(format!("start: %json {}", json_schema(grammar)?))
        }
        OutputGrammar::Regex(regex) => {
            check_length(regex, MAX_REGEX_BYTES)?;
            Ok(format!("start: /{}/", regex_to_lark(regex, "")))
        }
        OutputGrammar::Choice(choices) => {
            if choices.is_empty() {
                return Err(Error::Refused("it names no choices".to_owned()));
            }
            let choices: Vec<String> = choices.iter().map(|choice| lark_literal(choice)).collect();
            // One terminal, because one choice may be the beginning of another.
            let lark = format!("start: CHOICE\nCHOICE: {}", choices.join(" | "));
            check_length(&lark, MAX_LARK_BYTES)?;
            Ok(lark)
        }
        OutputGrammar::Lark(lark) => {
            check_length(lark, MAX_LARK_BYTES)?;
            if gbnf::is_gbnf(lark) {
                return gbnf::to_lark(lark);
            }
            Ok(lark.clone())
        }
    }
}

fn check_length(text: &str, limit: usize) -> Result<(), Error> {
    match text.len() {
        bytes if bytes > limit => Err(Error::TooLong { bytes, limit }),
        _ => Ok(()),
    }
}

/// Writes a text as a literal of a Lark grammar, which has the escapes of JSON.
fn lark_literal(text: &str) -> String {
    Value::from(text).to_string().replace('\u{7f}', "\\u007f")
}

fn to_refusal(error: &impl std::fmt::Display) -> Error {
    let reason = format!("{error:#}");
    // llguidance's name for a point at which no text fits.
    if reason.contains("NoExtensionBias") {
        return Error::Refused("it allows no text, or a rule of it never ends".to_owned());
    }
    Error::Refused(shorten_reason(&reason))
}

/// The part of a reason that is useful to a client, without llguidance's note that a longer form
/// exists.
fn shorten_reason(reason: &str) -> String {
    reason
        .replace("<non-verbose/>", "")
        .trim()
        .chars()
        .take(MAX_GRAMMAR_ERROR_CHARS)
        .collect()
}

/// Tracks one answer's position in a grammar. Boxed, because it moves between threads with every token.
pub struct GrammarMatcher(Box<llguidance::Matcher>);

impl GrammarMatcher {
    /// The tokens that may come next; only end tokens once the answer is complete. Takes up to some
    /// milliseconds of CPU time.
    pub fn compute_mask(&mut self) -> Result<TokenMask, Error> {
        self.0
            .compute_mask_or_eos()
            .map(TokenMask)
            .map_err(|e| to_refusal(&e))
    }
    /// Adds the next tokens of the answer.
    pub fn accept(&mut self, tokens: &[TokenId]) -> Result<(), Error> {
        self.0.consume_tokens(tokens).map_err(|e| to_refusal(&e))
    }
}

/// The set of tokens that a grammar allows next.
#[derive(Debug, Clone)]
pub struct TokenMask(SimpleVob);

impl TokenMask {
    /// One bit for each token, lowest first. Tokens beyond the last word are not in the set.
    pub fn words(&self) -> &[u32] {
        self.0.as_slice()
    }
    pub fn contains(&self, token: TokenId) -> bool {
        self.words()
            .get(token as usize / 32)
            .is_some_and(|word| word >> (token % 32) & 1 == 1)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use super::*;
    use crate::TokenizerBundle;

    fn schema(schema: Value) -> OutputGrammar {
        OutputGrammar::JsonSchema(schema.to_string())
    }

    fn choice(choices: &[&str]) -> OutputGrammar {
        OutputGrammar::Choice(choices.iter().map(|choice| (*choice).to_owned()).collect())
    }

    const SUMS: &str = "start: term (\"+\" term)*\nterm: /[0-9]+/ | \"(\" start \")\"";

    /// Makes a property test try the same cases in every run.
    pub fn seeded() -> proptest::test_runner::Config {
        proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..Default::default()
        }
    }

    /// A model without tokens for its markers.
    pub fn spelled(
        thinking: crate::answer_parser::ThinkingMode,
    ) -> style::ToolAndThinkingSyntax<'static> {
        style::ToolAndThinkingSyntax {
            format: crate::answer_parser::ToolCallFormat::Hermes,
            thinking,
            find_marker: &|_| None,
        }
    }

    pub fn golden() -> ModelTokenizer {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        ModelTokenizer::new(&TokenizerBundle::from_folder(&folder).unwrap()).unwrap()
    }

    #[test]
    fn characters_without_tokens_are_refused() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        let mut bundle = TokenizerBundle::from_folder(&folder).unwrap();
        let vocabulary = &mut bundle.tokenizer.as_mut().unwrap()["model"]["vocab"];
        let vocabulary = vocabulary.as_object_mut().unwrap();
        // The name of the byte F1, which only characters of private use begin with.
        let token = vocabulary.remove("ñ").unwrap();
        vocabulary.insert("zqzq".to_owned(), token);
        let tokenizer = ModelTokenizer::new(&bundle).unwrap();
        let rare = "\u{565da}";
        for grammar in [
            OutputGrammar::Regex(rare.to_owned()),
            choice(&["a", rare]),
            schema(json!({"const": rare})),
        ] {
            assert_eq!(check_characters(&grammar, &golden()), Ok(()));
            let refused = check_characters(&grammar, &tokenizer);
            assert_eq!(refused, Err(Error::Character('\u{565da}')), "{grammar:?}");
        }
        assert_eq!(check_characters(&choice(&["é 🦀"]), &tokenizer), Ok(()));
    }

    /// Whether a model may write exactly this answer.
    pub fn allows(grammar: &OutputGrammar, answer: &str) -> bool {
        let tokenizer = golden();
        let mut matcher = GrammarCompiler::new(&tokenizer)
            .unwrap()
            .compile(grammar)
            .unwrap();
        for token in tokenizer.encode(answer).unwrap() {
            if !matcher.compute_mask().unwrap().contains(token) {
                return false;
            }
            matcher.accept(&[token]).unwrap();
        }
        matcher.compute_mask().unwrap().contains(tokenizer.eos()[0])
    }

    #[test]
    fn an_answer_matches_its_grammar_completely() {
        let person = schema(json!({
            "type": "object", "properties": {"name": {"type": "string"}, "age": {"type": "integer"}},
            "required": ["name", "age"], "additionalProperties": false,
        }));
        for (grammar, answer, expected) in [
            (&person, r#"{"name": "Ann", "age": 7}"#, true),
            (&person, "{\n  \"name\": \"Ann\",\n  \"age\": 7\n}", true),
            (&person, r#"{"name": "Ann"}"#, false),
            (&person, r#"{"name": "Ann", "age": 7"#, false),
            (&person, r#"{"age": 7, "name": "Ann"}"#, false),
            (&person, r#"{"name": "Ann", "age": "7"}"#, false),
            (&person, "Sure! {", false),
            (
                &OutputGrammar::JsonObject,
                r#"{"a": [1, {"b": null}]}"#,
                true,
            ),
            (&OutputGrammar::JsonObject, "[1]", false),
            (
                &OutputGrammar::Regex("(yes|no)/[0-9]{2}".into()),
                "yes/07",
                true,
            ),
            (
                &OutputGrammar::Regex("(yes|no)/[0-9]{2}".into()),
                "yes/7",
                false,
            ),
            (&OutputGrammar::Regex("ä+".into()), "ää", true),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "a", true),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "ab", true),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "x\n\"y\u{7f}", true),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "b", false),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "aa", false),
            (&OutputGrammar::Lark(SUMS.into()), "1+(2+34)", true),
            (&OutputGrammar::Lark(SUMS.into()), "1+(2+34", false),
        ] {
            assert_eq!(allows(grammar, answer), expected, "{grammar:?} {answer}");
        }
    }

    #[test]
    fn special_tokens_are_not_allowed_in_an_answer() {
        let tokenizer = golden();
        let mut matcher = GrammarCompiler::new(&tokenizer)
            .unwrap()
            .compile(&OutputGrammar::Regex("(?s:.*)".into()))
            .unwrap();
        let mask = matcher.compute_mask().unwrap();
        let specials: Vec<TokenId> = (0..4).filter(|token| mask.contains(*token)).collect();
        assert_eq!(
            specials,
            tokenizer.eos(),
            "the end is allowed, the others are not"
        );
        assert!(!mask.contains(tokenizer.vocab_size()) && !mask.contains(TokenId::MAX));
    }

    #[test]
    fn white_space_is_limited() {
        let spaces = |n: usize| format!("{{{}\"a\": 1}}", " ".repeat(n));
        assert!(allows(&OutputGrammar::JsonObject, &spaces(40)));
        assert!(!allows(&OutputGrammar::JsonObject, &spaces(41)));
    }

    #[test]
    fn properties_keep_the_order_of_the_schema() {
        let text = r#"{"type":"object","properties":{"z":{"type":"null"},"a":{"type":"null"}},"required":["z","a"]}"#;
        assert!(allows(
            &OutputGrammar::JsonSchema(text.into()),
            r#"{"z": null, "a": null}"#
        ));
    }

    fn check_refused(grammar: OutputGrammar, words: &str) {
        let error = check(&grammar).expect_err(words).to_string();
        assert!(error.contains(words) && error.len() < 500, "{error}");
    }

    #[test]
    fn unsupported_grammars_are_refused_with_a_reason() {
        check_refused(OutputGrammar::JsonSchema("{".into()), "not valid JSON");
        check_refused(
            OutputGrammar::JsonSchema("[]".into()),
            "must be a JSON object",
        );
        check_refused(schema(json!({"type": "strin"})), "strin");
        check_refused(schema(json!({"$ref": "https://example.com/s.json"})), "ref");
        check_refused(
            schema(json!({"type": "array", "uniqueItems": true})),
            "uniqueItems",
        );
        check_refused(
            schema(json!({"const": "x".repeat(MAX_SCHEMA_BYTES)})),
            "at most 65536",
        );
        check_refused(OutputGrammar::Regex("(".into()), "");
        check_refused(OutputGrammar::Regex("(?=a)b".into()), "");
        check_refused(
            OutputGrammar::Regex("a".repeat(MAX_REGEX_BYTES + 1)),
            "at most 4096",
        );
        check_refused(OutputGrammar::Choice(Vec::new()), "no choices");
        check_refused(OutputGrammar::Lark("begin: \"a\"".into()), "no start rule");
        check_refused(OutputGrammar::Lark("root ::= a".into()), "no rule `a`");
        assert_eq!(check(&OutputGrammar::JsonObject), Ok(()));
    }

    #[test]
    fn annotations_and_neutral_values_are_no_reason_to_refuse() {
        // Keywords as pydantic, zod and OpenAPI tools write them.
        let described = schema(json!({
            "$schema": "https://json-schema.org/draft/2020-12/schema", "title": "File", "$comment": "c", "type": "object",
            "properties": {
                "data": {"type": "string", "format": "binary", "readOnly": true, "examples": ["x"], "deprecated": false},
                "size": {"type": "integer", "format": "int64", "default": 0, "minimum": 0},
                "tags": {"type": "array", "items": {"type": "string"}, "uniqueItems": false, "minItems": 0, "maxItems": null},
                "extra": {"type": "object", "propertyNames": {"type": "string"}, "additionalProperties": true},
            },
            "required": ["data", "size", "tags"], "additionalProperties": false,
        }));
        assert_eq!(check(&described), Ok(()));
        assert!(allows(
            &described,
            r#"{"data": "x", "size": 1, "tags": ["a", "a"], "extra": {"a": 1}}"#
        ));
        assert!(!allows(
            &described,
            r#"{"data": "x", "size": -1, "tags": []}"#
        ));
        for keyword in ["not", "contains", "propertyNames"] {
            check_refused(
                schema(json!({"type": "object", keyword: {"pattern": "a"}})),
                keyword,
            );
        }
    }

    #[test]
    fn a_grammar_that_explodes_is_refused_instead_of_compiled() {
        let property = |i: u32| (format!("property_{i}"), json!({"type": "string"}));
        let optional: serde_json::Map<String, Value> = (0..1500).map(property).collect();
        check_refused(
            schema(json!({"type": "object", "properties": optional})),
            "max is 2000",
        );
    }

    #[test]
    fn schemas_may_be_nested_as_deeply_as_json() {
        check_refused(
            OutputGrammar::JsonSchema("[".repeat(5000)),
            "not valid JSON",
        );
        let deep = (0..100).fold(
            json!({"type": "null"}),
            |inner, _| json!({"type": "array", "items": inner}),
        );
        assert_eq!(check(&schema(deep)), Ok(()));
    }

    #[test]
    fn a_model_without_an_end_token_cannot_follow_a_grammar() {
        assert_eq!(
            GrammarCompiler::new(&ModelTokenizer::new(&TokenizerBundle::echo()).unwrap()).err(),
            Some(Error::NoEosToken)
        );
    }
}
