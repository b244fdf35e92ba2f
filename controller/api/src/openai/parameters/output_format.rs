//! Structured output: `response_format`, and the fields of other servers with the same meaning, such as vLLM's guided
//! decoding.

use izar_common::chat::OutputGrammar;
use izar_inference::error::Error;
use schemars::JsonSchema;
use serde_json::value::RawValue;

use crate::schema;

/// The fields of a request that constrain the format of its answer. At most one of them may be used.
#[derive(Debug, Default)]
pub struct OutputFormatFields {
    pub response_format: Option<ResponseFormat>,
    /// From vLLM.
    pub structured_outputs: Option<StructuredOutputs>,
    pub guided_json: Option<Box<RawValue>>,
    pub guided_json_object: Option<bool>,
    pub guided_regex: Option<String>,
    pub guided_choice: Option<Vec<String>>,
    pub guided_grammar: Option<String>,
    /// From llama.cpp.
    pub json_schema: Option<Box<RawValue>>,
    pub grammar: Option<String>,
    /// From SGLang.
    pub regex: Option<String>,
    pub ebnf: Option<String>,
}

#[derive(Debug, serde::Deserialize, JsonSchema)]
pub struct ResponseFormat {
    r#type: Option<String>,
    json_schema: Option<NamedSchema>,
    /// Where llama.cpp and others expect the schema.
    schema: Option<Box<RawValue>>,
}

#[derive(Debug, serde::Deserialize, JsonSchema)]
struct NamedSchema {
    /// `false` lets a hosted model's answer pass unchecked. Izar's own models always keep the schema.
    strict: Option<Box<RawValue>>,
    name: Option<String>,
    /// Not parsed here: a parsed schema needs many times its size, so its length is checked first.
    schema: Option<Box<RawValue>>,
}

/// vLLM's newer form of its `guided_` fields.
#[derive(Debug, Default, serde::Deserialize, JsonSchema)]
pub struct StructuredOutputs {
    json: Option<Box<RawValue>>,
    json_object: Option<bool>,
    regex: Option<String>,
    choice: Option<Vec<String>>,
    grammar: Option<String>,
}

/// The request field that constrains the answer (for errors), and the grammar that it asks for.
pub type OutputGrammarWithSourceField = (&'static str, OutputGrammar);

impl OutputFormatFields {
    /// Whether the request says `strict: false`.
    pub fn is_non_strict(&self) -> bool {
        let format = self.response_format.as_ref();
        let strict = format.and_then(|format| format.json_schema.as_ref()?.strict.as_deref());
        strict.is_some_and(|strict| strict.get() == "false")
    }

    /// Returns the grammar of the answer, if the request sets one.
    pub fn into_grammar(self) -> Result<Option<OutputGrammarWithSourceField>, Error> {
        let outputs = self.structured_outputs.unwrap_or_default();
        let candidates = [
            (
                "response_format",
                parse_response_format(self.response_format)?,
            ),
            (
                "structured_outputs.json",
                schema_grammar("structured_outputs.json", outputs.json)?,
            ),
            (
                "structured_outputs.json_object",
                json_object_grammar(outputs.json_object),
            ),
            ("structured_outputs.regex", regex_grammar(outputs.regex)),
            ("structured_outputs.choice", choice_grammar(outputs.choice)),
            ("structured_outputs.grammar", lark_grammar(outputs.grammar)),
            (
                "guided_json",
                schema_grammar("guided_json", self.guided_json)?,
            ),
            (
                "guided_json_object",
                json_object_grammar(self.guided_json_object),
            ),
            ("guided_regex", regex_grammar(self.guided_regex)),
            ("guided_choice", choice_grammar(self.guided_choice)),
            ("guided_grammar", lark_grammar(self.guided_grammar)),
            (
                "json_schema",
                schema_grammar("json_schema", self.json_schema)?,
            ),
            ("grammar", lark_grammar(self.grammar)),
            ("regex", regex_grammar(self.regex)),
            ("ebnf", lark_grammar(self.ebnf)),
        ];
        let mut candidates = candidates
            .into_iter()
            .filter_map(|(field, grammar)| Some((field, grammar?)));
        let first = candidates.next();
        match (&first, candidates.next()) {
            (Some((first, _)), Some((field, _))) => Err(Error::invalid(
                field,
                format!("`{field}` cannot be combined with `{first}`"),
            )),
            _ => Ok(first),
        }
    }
}

fn json_object_grammar(is_enabled: Option<bool>) -> Option<OutputGrammar> {
    (is_enabled == Some(true)).then_some(OutputGrammar::JsonObject)
}

/// An empty expression means no restriction.
fn regex_grammar(regex: Option<String>) -> Option<OutputGrammar> {
    regex
        .filter(|regex| !regex.is_empty())
        .map(OutputGrammar::Regex)
}

/// The answer must be one of several texts. An empty list means no restriction.
fn choice_grammar(texts: Option<Vec<String>>) -> Option<OutputGrammar> {
    texts
        .filter(|texts| !texts.is_empty())
        .map(OutputGrammar::Choice)
}

/// An empty grammar means no restriction.
fn lark_grammar(grammar: Option<String>) -> Option<OutputGrammar> {
    grammar
        .filter(|grammar| !grammar.trim().is_empty())
        .map(OutputGrammar::Lark)
}

/// A schema as an object, or as a text that contains one. An empty one means no restriction.
fn schema_grammar(
    field: &str,
    raw_schema: Option<Box<RawValue>>,
) -> Result<Option<OutputGrammar>, Error> {
    let invalid = || Error::invalid(field, format!("`{field}` must be a JSON schema"));
    let Some(raw_schema) = raw_schema else {
        return Ok(None);
    };
    let json = match raw_schema.get().as_bytes().first() {
        Some(b'"') => serde_json::from_str(raw_schema.get()).map_err(|_| invalid())?,
        _ => raw_schema.get().to_owned(),
    };
    match schema::compact_json(&json) {
        empty if ["", "{}", "false", "0"].contains(&&*empty) => Ok(None),
        schema if schema.starts_with('{') => Ok(Some(OutputGrammar::JsonSchema(schema))),
        _ => Err(invalid()),
    }
}

fn parse_response_format(format: Option<ResponseFormat>) -> Result<Option<OutputGrammar>, Error> {
    let Some(ResponseFormat {
        r#type: kind,
        json_schema,
        schema,
    }) = format
    else {
        return Ok(None);
    };
    let schema = self::schema_grammar("response_format.schema", schema)?;
    match kind.as_deref() {
        Some("text") => Ok(None),
        Some("json_object") => Ok(schema.or(Some(OutputGrammar::JsonObject))),
        Some("json_schema") if json_schema.is_none() && schema.is_some() => Ok(schema),
        Some("json_schema") => parse_named_schema(json_schema).map(Some),
        _ => Err(Error::invalid(
            "response_format.type",
            "`response_format.type` must be text, json_object or json_schema",
        )),
    }
}

/// A schema as OpenAI's API expects it.
fn parse_named_schema(json_schema: Option<NamedSchema>) -> Result<OutputGrammar, Error> {
    let field = "response_format.json_schema";
    let Some(NamedSchema { name, schema, .. }) = json_schema else {
        return Err(Error::invalid(field, format!("`{field}` is required")));
    };
    let is_name_byte = |c: u8| c.is_ascii_alphanumeric() || c == b'_' || c == b'-';
    if !name.is_some_and(|name| (1..=64).contains(&name.len()) && name.bytes().all(is_name_byte)) {
        let field = format!("{field}.name");
        let message = format!("`{field}` must be 1 to 64 letters, digits, `_` and `-`");
        return Err(Error::invalid(field, message));
    }
    schema::parse_schema(&format!("{field}.schema"), schema.as_deref())
}
