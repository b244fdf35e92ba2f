//! Grammars: the form that a whole answer must have, compiled into masks over a model's tokens.
//! Only this module uses `llguidance`.
//!
//! A controller compiles each grammar once without a vocabulary ([`check`]), so that unsupported
//! schemas are refused before anything is computed. A worker compiles it again for its model's
//! tokens. The limits below bound what a schema may cost. They count work, not time, so that every
//! machine decides the same.

pub(crate) mod calls;
pub mod export;
mod gbnf;
mod guard;
mod neutral;
mod relax;
pub(crate) mod style;
pub(crate) mod thinking;
mod tokens;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use izar_common::chat::{Grammar, Token};
use llguidance::api::{ParserLimits, TopLevelGrammar};
use llguidance::toktrie::{ApproximateTokEnv, SimpleVob, TokEnv, TokRxInfo, TokTrie};
use llguidance::{JsonCompileOptions, ParserFactory, regex_to_lark};
use serde_json::{Value, json};

use crate::Text;
pub use calls::{Demands, Enforced};
pub use thinking::Parts;

/// The longest JSON schema in bytes: far more than people write by hand, and it still compiles
/// within the limits below.
pub const SCHEMA_BYTES: usize = 64 << 10;
/// The longest regular expression in bytes.
pub const REGEX_BYTES: usize = 4 << 10;
/// The longest list of choices and the longest Lark grammar in bytes. A grammar for tool calls
/// contains the schemas of all tools.
pub const LARK_BYTES: usize = 256 << 10;
/// The most work to build a grammar's lexer; about 20 ms.
const COMPILE_FUEL: u64 = 1_000_000;
/// The most symbols in a compiled grammar. The largest useful schemas known have twice as many, in
/// megabytes of JSON.
const GRAMMAR_SYMBOLS: usize = 100_000;
/// The most lexer states while an answer is written. Each takes one or two kilobytes, so 20 MB for
/// a sequence.
const LEXER_STATES: usize = 10_000;
/// The most work for one mask: about 14 ms in the lexer and 2.5 ms in the parser. If a grammar
/// needs more, its request fails.
const MASK_FUEL: u64 = 200_000;
const MASK_ITEMS: usize = 50_000;
/// White space between the parts of JSON: enough for deep indentation, but bounded, so that a model
/// cannot write white space forever.
const WHITE_SPACE: &str = r"[\x20\x0A\x0D\x09]{1,40}";
/// How many bytes of an answer [`check`] writes: past the first bracket, where an object's
/// properties begin.
const FIRST_BYTES: usize = 4;
/// The most characters of the compiler's reason that clients see.
const REASON: usize = 400;

/// Why a grammar cannot be enforced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it has {bytes} bytes; at most {limit} are allowed")]
    Long { bytes: usize, limit: usize },
    #[error("it is not valid JSON: {0}")]
    Json(String),
    #[error("a schema must be a JSON object")]
    NoObject,
    /// It requires something impossible, unsupported or too expensive.
    #[error("{0}")]
    Refused(String),
    /// The model has no end token, so the grammar could never allow the answer to end.
    #[error("the model's tokenizer names no end token")]
    NoEnd,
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
    fn of_tool(self, index: usize) -> Self {
        let error = Box::new(self);
        Self::Tool { index, error }
    }
}

/// Checks that a model has tokens for the characters that a grammar names. Otherwise an answer could
/// get to a point where no token fits.
pub fn check_characters(grammar: &Grammar, text: &Text) -> Result<(), Error> {
    let is_rare = |c: &char| !(' '..='~').contains(c) && !c.is_ascii_whitespace();
    let rare: BTreeSet<char> = texts(grammar)
        .iter()
        .flat_map(|text| text.chars())
        .filter(is_rare)
        .collect();
    if rare.is_empty() {
        return Ok(());
    }
    let mut known = [false; 256];
    for token in 0..text.vocabulary() {
        for byte in text.token_bytes(token) {
            known[usize::from(*byte)] = true;
        }
    }
    let has_tokens = |c: &char| c.to_string().bytes().all(|byte| known[usize::from(byte)]);
    match rare.into_iter().find(|c| !has_tokens(c)) {
        Some(character) => Err(Error::Character(character)),
        None => Ok(()),
    }
}

/// Compiles grammars for one vocabulary. Created once for a model, which takes some hundred
/// milliseconds if the vocabulary is large.
pub struct Compiler {
    factory: ParserFactory,
}

impl Compiler {
    /// Creates a compiler for a model's tokens. Apart from end tokens, special tokens are never
    /// part of an answer.
    pub fn new(text: &Text) -> Result<Self, Error> {
        let &[eos, ..] = text.eos() else {
            return Err(Error::NoEnd);
        };
        let words: Vec<Vec<u8>> = (0..text.vocabulary())
            .map(|token| text.token_bytes(token).to_vec())
            .collect();
        let trie = TokTrie::from(&TokRxInfo::new(text.vocabulary(), eos), &words)
            .with_eos_tokens(text.eos());
        // "Approximate" means that the model chooses how required text is split into tokens, as it
        // does in free text.
        Self::over(Arc::new(ApproximateTokEnv::new(trie)))
    }

    fn over(tokens: TokEnv) -> Result<Self, Error> {
        let mut factory = ParserFactory::new_simple(&tokens).map_err(|e| refused(&e))?;
        factory.quiet();
        *factory.limits_mut() = ParserLimits {
            initial_lexer_fuel: COMPILE_FUEL,
            max_grammar_size: GRAMMAR_SYMBOLS,
            max_lexer_states: LEXER_STATES,
            step_lexer_fuel: MASK_FUEL,
            step_max_items: MASK_ITEMS,
            verbose_errors: false,
            ..ParserLimits::default()
        };
        Ok(Self { factory })
    }

    /// Compiles a grammar. Takes up to about 300 ms of CPU time.
    pub fn compile(&self, grammar: &Grammar) -> Result<Matcher, Error> {
        let bytes = texts(grammar).iter().map(String::len).sum();
        let matcher = guard::compile(&self.factory, top_level(grammar)?, bytes)?;
        match matcher.get_error() {
            Some(reason) => Err(Error::Refused(bounded(&reason))),
            None => Ok(Matcher(Box::new(matcher))),
        }
    }
}

/// Checks whether a grammar can be enforced, independently of the model. Compiles it over single
/// bytes and writes the beginning of an answer, because much of the work only happens then. Takes
/// up to about 300 ms of CPU time for the largest schemas.
pub fn check(grammar: &Grammar) -> Result<(), Error> {
    static BYTES: OnceLock<Result<Compiler, Error>> = OnceLock::new();
    let compiler = BYTES.get_or_init(|| Compiler::over(ApproximateTokEnv::single_byte_env()));
    let mut matcher = compiler.as_ref().map_err(Clone::clone)?.compile(grammar)?;
    for _ in 0..FIRST_BYTES {
        let mask = matcher.mask()?;
        let Some(byte) = (0..=Token::from(u8::MAX)).find(|byte| mask.has(*byte)) else {
            break;
        };
        matcher.accept(&[byte])?;
    }
    Ok(())
}

/// What the client has written.
fn texts(grammar: &Grammar) -> &[String] {
    match grammar {
        Grammar::JsonObject => &[],
        Grammar::JsonSchema(text) | Grammar::Regex(text) | Grammar::Lark(text) => {
            std::slice::from_ref(text)
        }
        Grammar::Choice(texts) => &texts[..],
    }
}

fn top_level(grammar: &Grammar) -> Result<TopLevelGrammar, Error> {
    match grammar {
        Grammar::JsonObject | Grammar::JsonSchema(_) => {
            Ok(TopLevelGrammar::from_json_schema(json_schema(grammar)?))
        }
        Grammar::Regex(_) | Grammar::Choice(_) | Grammar::Lark(_) => {
            Ok(TopLevelGrammar::from_lark(lark_of(grammar)?))
        }
    }
}

/// The schema of an answer that is JSON.
fn json_schema(grammar: &Grammar) -> Result<Value, Error> {
    let mut schema = match grammar {
        Grammar::JsonSchema(schema) => {
            short(schema, SCHEMA_BYTES)?;
            serde_json::from_str(schema).map_err(|e| Error::Json(e.to_string()))?
        }
        _ => json!({"type": "object"}),
    };
    if !schema.is_object() {
        return Err(Error::NoObject);
    }
    neutral::remove(&mut schema);
    Ok(with_options(schema))
}

/// Sets the compiler's options in a schema. Those that a client puts there would override the limits
/// above.
fn with_options(mut schema: Value) -> Value {
    let options = JsonCompileOptions {
        whitespace_pattern: Some(WHITE_SPACE.to_owned()),
        ..Default::default()
    };
    options.apply_to(&mut schema);
    schema
}

/// Any grammar in llguidance's dialect of Lark.
fn lark_of(grammar: &Grammar) -> Result<String, Error> {
    match grammar {
        Grammar::JsonObject | Grammar::JsonSchema(_) => {
            Ok(format!("start: %json {}", json_schema(grammar)?))
        }
        Grammar::Regex(regex) => {
            short(regex, REGEX_BYTES)?;
            Ok(format!("start: /{}/", regex_to_lark(regex, "")))
        }
        Grammar::Choice(choices) => {
            if choices.is_empty() {
                return Err(Error::Refused("it names no choices".to_owned()));
            }
            let choices: Vec<String> = choices.iter().map(|choice| literal(choice)).collect();
            // One terminal, because one choice may be the beginning of another.
            let lark = format!("start: CHOICE\nCHOICE: {}", choices.join(" | "));
            short(&lark, LARK_BYTES)?;
            Ok(lark)
        }
        Grammar::Lark(lark) => {
            short(lark, LARK_BYTES)?;
            if gbnf::is_gbnf(lark) {
                return gbnf::to_lark(lark);
            }
            Ok(lark.clone())
        }
    }
}

fn short(text: &str, limit: usize) -> Result<(), Error> {
    match text.len() {
        bytes if bytes > limit => Err(Error::Long { bytes, limit }),
        _ => Ok(()),
    }
}

/// Writes a text as a literal of a Lark grammar, which has the escapes of JSON.
fn literal(text: &str) -> String {
    Value::from(text).to_string().replace('\u{7f}', "\\u007f")
}

fn refused(error: &impl std::fmt::Display) -> Error {
    let reason = format!("{error:#}");
    // llguidance's name for a point at which no text fits.
    if reason.contains("NoExtensionBias") {
        return Error::Refused("it allows no text, or a rule of it never ends".to_owned());
    }
    Error::Refused(bounded(&reason))
}

/// The part of a reason that is useful to a client, without llguidance's note that a longer form
/// exists.
fn bounded(reason: &str) -> String {
    reason
        .replace("<non-verbose/>", "")
        .trim()
        .chars()
        .take(REASON)
        .collect()
}

/// Tracks one answer. Boxed, because it moves between threads with every token.
pub struct Matcher(Box<llguidance::Matcher>);

impl Matcher {
    /// The tokens that may come next; only end tokens once the answer is complete. Takes up to some
    /// milliseconds of CPU time.
    pub fn mask(&mut self) -> Result<Mask, Error> {
        self.0
            .compute_mask_or_eos()
            .map(Mask)
            .map_err(|e| refused(&e))
    }
    /// Adds the next tokens of the answer.
    pub fn accept(&mut self, tokens: &[Token]) -> Result<(), Error> {
        self.0.consume_tokens(tokens).map_err(|e| refused(&e))
    }
}

/// A set of tokens.
#[derive(Debug, Clone)]
pub struct Mask(SimpleVob);

impl Mask {
    /// One bit for each token, lowest first. Tokens beyond the last word are not in the set.
    pub fn words(&self) -> &[u32] {
        self.0.as_slice()
    }
    pub fn has(&self, token: Token) -> bool {
        self.words()
            .get(token as usize / 32)
            .is_some_and(|word| word >> (token % 32) & 1 == 1)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use super::*;
    use crate::Bundle;

    fn schema(schema: Value) -> Grammar {
        Grammar::JsonSchema(schema.to_string())
    }

    fn choice(choices: &[&str]) -> Grammar {
        Grammar::Choice(choices.iter().map(|choice| (*choice).to_owned()).collect())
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
    pub fn spelled(thinking: crate::reply::Thinking) -> style::Style<'static> {
        style::Style {
            format: crate::reply::Format::Hermes,
            thinking,
            token: &|_| None,
        }
    }

    pub fn golden() -> Text {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        Text::new(&Bundle::from_folder(&folder).unwrap()).unwrap()
    }

    #[test]
    fn characters_without_tokens_are_refused() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        let mut bundle = Bundle::from_folder(&folder).unwrap();
        let vocabulary = &mut bundle.tokenizer.as_mut().unwrap()["model"]["vocab"];
        let vocabulary = vocabulary.as_object_mut().unwrap();
        // The name of the byte F1, which only characters of private use begin with.
        let token = vocabulary.remove("ñ").unwrap();
        vocabulary.insert("zqzq".to_owned(), token);
        let (text, rare) = (Text::new(&bundle).unwrap(), "\u{565da}");
        for grammar in [
            Grammar::Regex(rare.to_owned()),
            choice(&["a", rare]),
            schema(json!({"const": rare})),
        ] {
            assert_eq!(check_characters(&grammar, &golden()), Ok(()));
            let refused = check_characters(&grammar, &text);
            assert_eq!(refused, Err(Error::Character('\u{565da}')), "{grammar:?}");
        }
        assert_eq!(check_characters(&choice(&["é 🦀"]), &text), Ok(()));
    }

    /// Whether a model may write exactly this answer.
    pub fn allows(grammar: &Grammar, answer: &str) -> bool {
        let text = golden();
        let mut matcher = Compiler::new(&text).unwrap().compile(grammar).unwrap();
        for token in text.encode(answer).unwrap() {
            if !matcher.mask().unwrap().has(token) {
                return false;
            }
            matcher.accept(&[token]).unwrap();
        }
        matcher.mask().unwrap().has(text.eos()[0])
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
            (&Grammar::JsonObject, r#"{"a": [1, {"b": null}]}"#, true),
            (&Grammar::JsonObject, "[1]", false),
            (&Grammar::Regex("(yes|no)/[0-9]{2}".into()), "yes/07", true),
            (&Grammar::Regex("(yes|no)/[0-9]{2}".into()), "yes/7", false),
            (&Grammar::Regex("ä+".into()), "ää", true),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "a", true),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "ab", true),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "x\n\"y\u{7f}", true),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "b", false),
            (&choice(&["a", "ab", "x\n\"y\u{7f}"]), "aa", false),
            (&Grammar::Lark(SUMS.into()), "1+(2+34)", true),
            (&Grammar::Lark(SUMS.into()), "1+(2+34", false),
        ] {
            assert_eq!(allows(grammar, answer), expected, "{grammar:?} {answer}");
        }
    }

    #[test]
    fn special_tokens_are_not_allowed_in_an_answer() {
        let text = golden();
        let mut matcher = Compiler::new(&text)
            .unwrap()
            .compile(&Grammar::Regex("(?s:.*)".into()))
            .unwrap();
        let mask = matcher.mask().unwrap();
        let specials: Vec<Token> = (0..4).filter(|token| mask.has(*token)).collect();
        assert_eq!(
            specials,
            text.eos(),
            "the end is allowed, the others are not"
        );
        assert!(!mask.has(text.vocabulary()) && !mask.has(Token::MAX));
    }

    #[test]
    fn white_space_is_limited() {
        let spaces = |n: usize| format!("{{{}\"a\": 1}}", " ".repeat(n));
        assert!(allows(&Grammar::JsonObject, &spaces(40)));
        assert!(!allows(&Grammar::JsonObject, &spaces(41)));
    }

    #[test]
    fn properties_keep_the_order_of_the_schema() {
        let text = r#"{"type":"object","properties":{"z":{"type":"null"},"a":{"type":"null"}},"required":["z","a"]}"#;
        assert!(allows(
            &Grammar::JsonSchema(text.into()),
            r#"{"z": null, "a": null}"#
        ));
    }

    fn check_refused(grammar: Grammar, words: &str) {
        let error = check(&grammar).expect_err(words).to_string();
        assert!(error.contains(words) && error.len() < 500, "{error}");
    }

    #[test]
    fn unsupported_grammars_are_refused_with_a_reason() {
        check_refused(Grammar::JsonSchema("{".into()), "not valid JSON");
        check_refused(Grammar::JsonSchema("[]".into()), "must be a JSON object");
        check_refused(schema(json!({"type": "strin"})), "strin");
        check_refused(schema(json!({"$ref": "https://example.com/s.json"})), "ref");
        check_refused(
            schema(json!({"type": "array", "uniqueItems": true})),
            "uniqueItems",
        );
        check_refused(
            schema(json!({"const": "x".repeat(SCHEMA_BYTES)})),
            "at most 65536",
        );
        check_refused(Grammar::Regex("(".into()), "");
        check_refused(Grammar::Regex("(?=a)b".into()), "");
        check_refused(Grammar::Regex("a".repeat(REGEX_BYTES + 1)), "at most 4096");
        check_refused(Grammar::Choice(Vec::new()), "no choices");
        check_refused(Grammar::Lark("begin: \"a\"".into()), "no start rule");
        check_refused(Grammar::Lark("root ::= a".into()), "no rule `a`");
        assert_eq!(check(&Grammar::JsonObject), Ok(()));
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
        check_refused(Grammar::JsonSchema("[".repeat(5000)), "not valid JSON");
        let deep = (0..100).fold(
            json!({"type": "null"}),
            |inner, _| json!({"type": "array", "items": inner}),
        );
        assert_eq!(check(&schema(deep)), Ok(()));
    }

    #[test]
    fn a_model_without_an_end_token_cannot_follow_a_grammar() {
        assert_eq!(
            Compiler::new(&Text::new(&Bundle::echo()).unwrap()).err(),
            Some(Error::NoEnd)
        );
    }
}
