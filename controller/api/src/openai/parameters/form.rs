//! The form that an answer must have: `response_format`, and the fields of other servers with the
//! same meaning.

use izar_common::chat::Grammar;
use izar_inference::error::Error;
use schemars::JsonSchema;
use serde_json::value::RawValue;

use crate::schema;

/// The fields of a request that give its answer a form. At most one of them may be used.
#[derive(Debug, Default)]
pub struct Fields {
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

/// The form of an answer, and the field that it comes from, for errors.
pub type Form = (&'static str, Grammar);

impl Fields {
    /// Whether the request says `strict: false`.
    pub fn is_loose(&self) -> bool {
        let format = self.response_format.as_ref();
        let strict = format.and_then(|format| format.json_schema.as_ref()?.strict.as_deref());
        strict.is_some_and(|strict| strict.get() == "false")
    }

    /// Returns the form of the answer, if the request gives it one.
    pub fn form(self) -> Result<Option<Form>, Error> {
        let outputs = self.structured_outputs.unwrap_or_default();
        let given = [
            ("response_format", response_format(self.response_format)?),
            (
                "structured_outputs.json",
                schema("structured_outputs.json", outputs.json)?,
            ),
            (
                "structured_outputs.json_object",
                object(outputs.json_object),
            ),
            ("structured_outputs.regex", regex(outputs.regex)),
            ("structured_outputs.choice", choice(outputs.choice)),
            ("structured_outputs.grammar", grammar(outputs.grammar)),
            ("guided_json", schema("guided_json", self.guided_json)?),
            ("guided_json_object", object(self.guided_json_object)),
            ("guided_regex", regex(self.guided_regex)),
            ("guided_choice", choice(self.guided_choice)),
            ("guided_grammar", grammar(self.guided_grammar)),
            ("json_schema", schema("json_schema", self.json_schema)?),
            ("grammar", grammar(self.grammar)),
            ("regex", regex(self.regex)),
            ("ebnf", grammar(self.ebnf)),
        ];
        let mut given = given
            .into_iter()
            .filter_map(|(field, grammar)| Some((field, grammar?)));
        let first = given.next();
        match (&first, given.next()) {
            (Some((first, _)), Some((field, _))) => Err(Error::invalid(
                field,
                format!("`{field}` cannot be combined with `{first}`"),
            )),
            _ => Ok(first),
        }
    }
}

fn object(wanted: Option<bool>) -> Option<Grammar> {
    (wanted == Some(true)).then_some(Grammar::JsonObject)
}

/// An empty expression means no restriction.
fn regex(regex: Option<String>) -> Option<Grammar> {
    regex.filter(|regex| !regex.is_empty()).map(Grammar::Regex)
}

/// One of several texts. None at all means no restriction.
fn choice(texts: Option<Vec<String>>) -> Option<Grammar> {
    texts.filter(|texts| !texts.is_empty()).map(Grammar::Choice)
}

/// An empty grammar means no restriction.
fn grammar(grammar: Option<String>) -> Option<Grammar> {
    grammar
        .filter(|grammar| !grammar.trim().is_empty())
        .map(Grammar::Lark)
}

/// A schema as an object, or as a text that contains one. An empty one means no restriction.
fn schema(field: &str, given: Option<Box<RawValue>>) -> Result<Option<Grammar>, Error> {
    let invalid = || Error::invalid(field, format!("`{field}` must be a JSON schema"));
    let Some(given) = given else {
        return Ok(None);
    };
    let json = match given.get().as_bytes().first() {
        Some(b'"') => serde_json::from_str(given.get()).map_err(|_| invalid())?,
        _ => given.get().to_owned(),
    };
    match schema::compact(&json) {
        empty if ["", "{}", "false", "0"].contains(&&*empty) => Ok(None),
        schema if schema.starts_with('{') => Ok(Some(Grammar::JsonSchema(schema))),
        _ => Err(invalid()),
    }
}

fn response_format(format: Option<ResponseFormat>) -> Result<Option<Grammar>, Error> {
    let Some(ResponseFormat {
        r#type: kind,
        json_schema,
        schema,
    }) = format
    else {
        return Ok(None);
    };
    let schema = self::schema("response_format.schema", schema)?;
    match kind.as_deref() {
        Some("text") => Ok(None),
        Some("json_object") => Ok(schema.or(Some(Grammar::JsonObject))),
        Some("json_schema") if json_schema.is_none() && schema.is_some() => Ok(schema),
        Some("json_schema") => named_schema(json_schema).map(Some),
        _ => Err(Error::invalid(
            "response_format.type",
            "`response_format.type` must be text, json_object or json_schema",
        )),
    }
}

/// A schema as OpenAI's API expects it.
fn named_schema(given: Option<NamedSchema>) -> Result<Grammar, Error> {
    let field = "response_format.json_schema";
    let Some(NamedSchema { name, schema, .. }) = given else {
        return Err(Error::invalid(field, format!("`{field}` is required")));
    };
    let good = |c: u8| c.is_ascii_alphanumeric() || c == b'_' || c == b'-';
    if !name.is_some_and(|name| (1..=64).contains(&name.len()) && name.bytes().all(good)) {
        let field = format!("{field}.name");
        let message = format!("`{field}` must be 1 to 64 letters, digits, `_` and `-`");
        return Err(Error::invalid(field, message));
    }
    schema::read(&format!("{field}.schema"), schema.as_deref())
}
