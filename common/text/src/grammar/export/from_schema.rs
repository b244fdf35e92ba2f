//! Turns a JSON schema into rules. As in our own matcher, properties keep the order of the schema.

use std::collections::{BTreeMap, HashMap};

use izar_common::chat::OutputGrammar;
use serde_json::{Map, Value, json};

use super::numbers;
use super::rules::{GbnfBuilder, GbnfRuleId, class_excluding};
use crate::answer_parser::{JSON_TYPE_NAMES, type_of};
use crate::grammar::{JSON_WHITESPACE_REGEX, check, relax};

const GBNF_SUPPORTED_SCHEMA_KEYWORDS: &str = "$ref allOf anyOf oneOf type const enum properties additionalProperties required \
    items prefixItems minItems maxItems pattern format minLength maxLength";
/// How deeply schemas may be nested, also through references.
const MAX_SCHEMA_NESTING_DEPTH: u32 = 128;

/// One character of a string. Surrogates are left out, because half of a pair is not text.
const JSON_CHARACTER_REGEX: &str =
    r#"[^"\\\x00-\x1F]|\\(["\\bfnrt]|u([0-9a-cefA-CEF][0-9a-fA-F]|[dD][0-7])[0-9a-fA-F]{2})"#;
const SCHEMA_DATE_FORMAT_REGEX: &str = r"(\d{4}-((0[1-9]|1[0-2])-(0[1-9]|1\d|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)|(\d\d(0[48]|[2468][048]|[13579][26])|([02468][048]|[13579][26])00)-02-29)";
const SCHEMA_TIME_FORMAT_REGEX: &str =
    r"([01]\d|2[0-3])(:[0-5]\d){2}(\.\d+)?(Z|[+-]([01]\d|2[0-3]):[0-5]\d)";
const UUID_REGEX: &str = "[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}";

struct SchemaToGbnfConverter<'a> {
    rules: &'a mut GbnfBuilder,
    document: &'a Value,
    /// The rule for each schema so far, by its text. This ends recursion.
    rules_by_schema: HashMap<String, GbnfRuleId>,
    depth: u32,
    whitespace: GbnfRuleId,
    character: GbnfRuleId,
}

pub fn convert(rules: &mut GbnfBuilder, document: &Value) -> Result<GbnfRuleId, String> {
    // Our compiler accepts `oneOf` only if its options exclude each other. Then it equals `anyOf`.
    let text = document.to_string();
    if text.contains("\"oneOf\":") {
        check(&OutputGrammar::JsonSchema(text)).map_err(|error| error.to_string())?;
    }
    let mut converter = SchemaToGbnfConverter {
        whitespace: rules.regex(&format!("({JSON_WHITESPACE_REGEX})?"))?,
        character: rules.regex(JSON_CHARACTER_REGEX)?,
        rules,
        document,
        rules_by_schema: HashMap::new(),
        depth: 0,
    };
    converter.value_rule(document)
}

/// The keywords of one schema that restrict its values.
pub fn constraint_keywords(keywords: &Map<String, Value>) -> impl Iterator<Item = &'static str> {
    let all = GBNF_SUPPORTED_SCHEMA_KEYWORDS
        .split(' ')
        .chain(numbers::NUMBER_BOUND_KEYWORDS)
        .chain(unsupported_keywords());
    all.filter(|keyword| keywords.contains_key(*keyword))
}

pub fn unsupported(keyword: &str) -> String {
    format!("llama.cpp cannot enforce `{keyword}` in this schema")
}

/// Whether a value fits the keyword `type`, which may be missing.
pub fn has_type(value: &Value, types: &Value) -> bool {
    match types {
        Value::Array(types) => types.iter().any(|name| has_type(value, name)),
        Value::String(name) if name == "integer" => {
            value.as_f64().is_some_and(|n| n.fract() == 0.0)
        }
        Value::String(name) => name == type_of(value),
        _ => true,
    }
}

impl SchemaToGbnfConverter<'_> {
    fn value_rule(&mut self, schema: &Value) -> Result<GbnfRuleId, String> {
        let mut keywords = Map::new();
        match schema {
            Value::Object(all) => keywords
                .extend(constraint_keywords(all).map(|key| (key.to_owned(), all[key].clone()))),
            Value::Null | Value::Bool(true) => {}
            _ => {
                return Err(
                    "llama.cpp cannot enforce `false` or a list in place of a schema".to_owned(),
                );
            }
        }
        if let Some(keyword) =
            unsupported_keywords().find(|keyword| keywords.contains_key(*keyword))
        {
            return Err(unsupported(keyword));
        }
        if self.depth > 0 && schema.get("$id").is_some() && schema.to_string().contains("\"$ref\":")
        {
            return Err(unsupported("$id"));
        }
        let key = json!(keywords).to_string();
        if let Some(rule) = self.rules_by_schema.get(&key) {
            return Ok(*rule);
        }
        self.rules.check_size()?;
        if self.depth == MAX_SCHEMA_NESTING_DEPTH {
            return Err(format!(
                "its schemas are nested more than {MAX_SCHEMA_NESTING_DEPTH} deep"
            ));
        }
        let rule = self.rules.declare();
        self.rules_by_schema.insert(key, rule);
        self.depth += 1;
        for option in self.alternatives(keywords)? {
            self.rules.add_alternative(rule, &[option]);
        }
        self.depth -= 1;
        Ok(rule)
    }

    fn alternatives(
        &mut self,
        mut keywords: Map<String, Value>,
    ) -> Result<Vec<GbnfRuleId>, String> {
        if let Some(reference) = keywords.remove("$ref") {
            let path = reference.as_str().and_then(|to| to.strip_prefix('#'));
            let target = path.and_then(|path| self.document.pointer(path));
            let merged = merge(keywords, target.ok_or_else(|| unsupported("$ref"))?, "$ref")?;
            return Ok(vec![self.value_rule(&merged.into())?]);
        }
        if let Some(all) = keywords.remove("allOf") {
            let merged = as_list(&all)
                .iter()
                .try_fold(keywords, |all, subschema| merge(all, subschema, "allOf"))?;
            return Ok(vec![self.value_rule(&merged.into())?]);
        }
        for keyword in ["anyOf", "oneOf"] {
            if let Some(options) = keywords.remove(keyword) {
                let option = |subschema| {
                    self.value_rule(&merge(keywords.clone(), subschema, keyword)?.into())
                };
                return as_list(&options).iter().map(option).collect();
            }
        }
        let types = keywords
            .remove("type")
            .unwrap_or_else(|| json!(JSON_TYPE_NAMES));
        let constant = keywords.remove("const").map(|value| json!([value]));
        if let Some(values) = constant.or_else(|| keywords.remove("enum")) {
            if let Some((other, _)) = keywords.iter().find(|(_, other)| **other != values) {
                return Err(unsupported(other));
            }
            let values = as_list(&values)
                .iter()
                .filter(|value| has_type(value, &types));
            return Ok(values
                .map(|value| self.rules.text(&value.to_string()))
                .collect());
        }
        let schema = Value::Object(keywords);
        let of_type = |name: &Value| match name.as_str().unwrap_or_default() {
            "object" => self.object_rule(&schema),
            "array" => self.array_rule(&schema),
            "string" => self.string_rule(&schema),
            "integer" | "number" => self
                .rules
                .regex(&numbers::regex(&schema, name == "number")?),
            "boolean" => self.rules.regex("true|false"),
            "null" => self.rules.regex("null"),
            _ => Err(unsupported("type")),
        };
        as_list(&types).iter().map(of_type).collect()
    }

    fn string_rule(&mut self, schema: &Value) -> Result<GbnfRuleId, String> {
        let min = schema["minLength"].as_u64().unwrap_or(0);
        let max = schema["maxLength"].as_u64();
        let inside = match (schema["pattern"].as_str(), schema["format"].as_str()) {
            (None, None) => self.rules.repeat(self.character, min, max),
            _ if min > 0 => Err(unsupported("minLength")),
            _ if max.is_some() => Err(unsupported("maxLength")),
            (Some(pattern), None) => self.rules.pattern(pattern),
            (None, Some("date")) => self.rules.pattern(&format!("^{SCHEMA_DATE_FORMAT_REGEX}$")),
            (None, Some("time")) => self.rules.pattern(&format!("^{SCHEMA_TIME_FORMAT_REGEX}$")),
            (None, Some("date-time")) => self.rules.pattern(&format!(
                "^{SCHEMA_DATE_FORMAT_REGEX}T{SCHEMA_TIME_FORMAT_REGEX}$"
            )),
            (None, Some("uuid")) => self.rules.regex(UUID_REGEX),
            _ => Err(unsupported("format")),
        }?;
        let quote = self.rules.text("\"");
        Ok(self.rules.sequence(&[quote, inside, quote]))
    }

    fn array_rule(&mut self, schema: &Value) -> Result<GbnfRuleId, String> {
        let prefix = as_list(&schema["prefixItems"]);
        let min = schema["minItems"].as_u64().unwrap_or(0);
        let closed = (schema["items"] == false).then_some(prefix.len() as u64);
        let max = schema["maxItems"].as_u64().into_iter().chain(closed).min();
        if max.is_some_and(|max| max < min) {
            return Err(unsupported("minItems"));
        }
        let comma = self.punctuation(",");

        // The first item has no comma, so it never belongs to the repetition.
        let fixed_items = (prefix.len().max(1) as u64).min(max.unwrap_or(u64::MAX));
        let mut rest = self.rules.text("");
        if max != Some(fixed_items) {
            let item = self.value_rule(&schema["items"])?;
            let item = self.rules.sequence(&[comma, item, self.whitespace]);
            rest = self.rules.repeat(
                item,
                min.saturating_sub(fixed_items),
                max.map(|max| max - fixed_items),
            )?;
        }
        for at in (0..fixed_items).rev() {
            let item = self.value_rule(prefix.get(at as usize).unwrap_or(&schema["items"]))?;
            rest = self
                .rules
                .sequence(&[comma, item, self.whitespace, rest][usize::from(at == 0)..]);
            if at >= min {
                rest = self.rules.optional(rest);
            }
        }
        let parts = [self.punctuation("["), rest, self.rules.text("]")];
        Ok(self.rules.sequence(&parts))
    }

    fn object_rule(&mut self, schema: &Value) -> Result<GbnfRuleId, String> {
        let required = as_list(&schema["required"]);
        let additional = &schema["additionalProperties"];
        let mut named = schema["properties"]
            .as_object()
            .cloned()
            .unwrap_or_default();
        for name in required.iter().filter_map(Value::as_str) {
            named.entry(name).or_insert_with(|| additional.clone());
        }
        let comma = self.punctuation(",");

        // Built from the end: the remaining members if they come `first`, and if they come `later`.
        let mut first = self.rules.text("");
        let mut later = first;
        if *additional != false {
            let key = self.additional_key_rule(&named)?;
            let member = self.member_rule(key, additional)?;
            let next = self.rules.sequence(&[comma, member]);
            later = self.rules.zero_or_more(next);
            let all = self.rules.sequence(&[member, later]);
            first = self.rules.optional(all);
        }
        for (name, property) in named.iter().rev() {
            let key = self.rules.text(&json!(name).to_string());
            let member = self.member_rule(key, property)?;
            let present = self.rules.sequence(&[member, later]);
            let after_comma = self.rules.sequence(&[comma, present]);
            (first, later) = if required.iter().any(|required| required == name) {
                (present, after_comma)
            } else {
                (
                    self.rules.choice(&[present, first]),
                    self.rules.choice(&[after_comma, later]),
                )
            };
        }
        let parts = [self.punctuation("{"), first, self.rules.text("}")];
        Ok(self.rules.sequence(&parts))
    }

    fn member_rule(&mut self, key: GbnfRuleId, schema: &Value) -> Result<GbnfRuleId, String> {
        let parts = [
            key,
            self.whitespace,
            self.punctuation(":"),
            self.value_rule(schema)?,
            self.whitespace,
        ];
        Ok(self.rules.sequence(&parts))
    }

    /// The rule for a key that is none of the `named` properties: it leaves the trie of their names, or ends where no
    /// name does.
    fn additional_key_rule(&mut self, named: &Map<String, Value>) -> Result<GbnfRuleId, String> {
        let any = self.rules.zero_or_more(self.character);
        let root = self.rules.declare();
        let mut pending = vec![(root, named.keys().map(String::as_str).collect::<Vec<_>>())];
        while let Some((node, rests)) = pending.pop() {
            self.rules.check_size()?;
            if !rests.contains(&"") {
                self.rules.add_alternative(node, &[]);
            }
            let mut branches = BTreeMap::<char, Vec<&str>>::new();
            for mut rest in rests.into_iter().map(str::chars) {
                if let Some(letter) = rest.next() {
                    branches.entry(letter).or_default().push(rest.as_str());
                }
            }
            let other = self
                .rules
                .json_class(class_excluding(branches.keys().copied()));
            self.rules.add_alternative(node, &[other, any]);
            for (letter, rests) in branches {
                let letter = self.rules.json_text(&letter.to_string());
                let child = self.rules.declare();
                self.rules.add_alternative(node, &[letter, child]);
                pending.push((child, rests));
            }
        }
        let quote = self.rules.text("\"");
        Ok(self.rules.sequence(&[quote, root, quote]))
    }

    /// Punctuation and the blanks after it.
    fn punctuation(&mut self, sign: &str) -> GbnfRuleId {
        let sign = self.rules.text(sign);
        self.rules.sequence(&[sign, self.whitespace])
    }
}

fn unsupported_keywords() -> impl Iterator<Item = &'static str> {
    relax::UNSUPPORTED_SCHEMA_KEYWORDS
        .into_iter()
        .chain(relax::PARTLY_SUPPORTED_SCHEMA_KEYWORDS)
        .chain(["additionalItems"])
}

/// Merges two schemas that both apply because of the keyword `combinator`, if neither changes the other's meaning.
fn merge(
    base: Map<String, Value>,
    other: &Value,
    combinator: &str,
) -> Result<Map<String, Value>, String> {
    let other = other.as_object().ok_or_else(|| unsupported(combinator))?;
    let differs = |keyword: &str| {
        base.get(keyword)
            .is_some_and(|value| *value != other[keyword])
    };
    let is_divided = |pair: &[&str; 2]| {
        [&base, other]
            .iter()
            .all(|side| pair.iter().any(|key| side.contains_key(*key)))
    };
    let pairs = [
        ["properties", "additionalProperties"],
        ["prefixItems", "items"],
    ];
    if constraint_keywords(other).any(differs) || pairs.iter().any(is_divided) {
        return Err(unsupported(combinator));
    }
    Ok(base.into_iter().chain(other.clone()).collect())
}

fn as_list(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(all) => all,
        item => std::slice::from_ref(item),
    }
}
