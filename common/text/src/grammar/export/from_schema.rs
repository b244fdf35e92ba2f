//! Turns a JSON schema into rules. As in our own matcher, properties keep the order of the schema.

use std::collections::{BTreeMap, HashMap};

use izar_common::chat::Grammar;
use serde_json::{Map, Value, json};

use super::numbers;
use super::rules::{Id, Rules, all_but};
use crate::grammar::{WHITE_SPACE, check, relax};
use crate::reply::{TYPES, type_of};

const SUPPORTED: &str = "$ref allOf anyOf oneOf type const enum properties additionalProperties required \
    items prefixItems minItems maxItems pattern format minLength maxLength";
/// How deeply schemas may be nested, also through references.
const DEPTH: u32 = 128;

/// One character of a string. Surrogates are left out, because half of a pair is not text.
const CHARACTER: &str =
    r#"[^"\\\x00-\x1F]|\\(["\\bfnrt]|u([0-9a-cefA-CEF][0-9a-fA-F]|[dD][0-7])[0-9a-fA-F]{2})"#;
const DATE: &str = r"(\d{4}-((0[1-9]|1[0-2])-(0[1-9]|1\d|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)|(\d\d(0[48]|[2468][048]|[13579][26])|([02468][048]|[13579][26])00)-02-29)";
const TIME: &str = r"([01]\d|2[0-3])(:[0-5]\d){2}(\.\d+)?(Z|[+-]([01]\d|2[0-3]):[0-5]\d)";
const UUID: &str = "[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}";

struct Reader<'a> {
    rules: &'a mut Rules,
    document: &'a Value,
    /// The rule for each schema so far, by its text. This ends recursion.
    seen: HashMap<String, Id>,
    depth: u32,
    blanks: Id,
    character: Id,
}

pub fn read(rules: &mut Rules, document: &Value) -> Result<Id, String> {
    // Our compiler accepts `oneOf` only if its options exclude each other. Then it equals `anyOf`.
    let text = document.to_string();
    if text.contains("\"oneOf\":") {
        check(&Grammar::JsonSchema(text)).map_err(|error| error.to_string())?;
    }
    let mut reader = Reader {
        blanks: rules.regex(&format!("({WHITE_SPACE})?"))?,
        character: rules.regex(CHARACTER)?,
        rules,
        document,
        seen: HashMap::new(),
        depth: 0,
    };
    reader.value(document)
}

/// The keywords of one schema that restrict its values.
pub fn constraints(keywords: &Map<String, Value>) -> impl Iterator<Item = &'static str> {
    let all = SUPPORTED
        .split(' ')
        .chain(numbers::BOUNDS)
        .chain(never_enforced());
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

impl Reader<'_> {
    fn value(&mut self, schema: &Value) -> Result<Id, String> {
        let mut kept = Map::new();
        match schema {
            Value::Object(all) => {
                kept.extend(constraints(all).map(|key| (key.to_owned(), all[key].clone())))
            }
            Value::Null | Value::Bool(true) => {}
            _ => {
                return Err(
                    "llama.cpp cannot enforce `false` or a list in place of a schema".to_owned(),
                );
            }
        }
        if let Some(keyword) = never_enforced().find(|keyword| kept.contains_key(*keyword)) {
            return Err(unsupported(keyword));
        }
        if self.depth > 0 && schema.get("$id").is_some() && schema.to_string().contains("\"$ref\":")
        {
            return Err(unsupported("$id"));
        }
        let key = json!(kept).to_string();
        if let Some(rule) = self.seen.get(&key) {
            return Ok(*rule);
        }
        self.rules.check_size()?;
        if self.depth == DEPTH {
            return Err(format!("its schemas are nested more than {DEPTH} deep"));
        }
        let rule = self.rules.open();
        self.seen.insert(key, rule);
        self.depth += 1;
        for option in self.options(kept)? {
            self.rules.allow(rule, &[option]);
        }
        self.depth -= 1;
        Ok(rule)
    }

    fn options(&mut self, mut keywords: Map<String, Value>) -> Result<Vec<Id>, String> {
        if let Some(reference) = keywords.remove("$ref") {
            let path = reference.as_str().and_then(|to| to.strip_prefix('#'));
            let target = path.and_then(|path| self.document.pointer(path));
            let both = merge(keywords, target.ok_or_else(|| unsupported("$ref"))?, "$ref")?;
            return Ok(vec![self.value(&both.into())?]);
        }
        if let Some(all) = keywords.remove("allOf") {
            let merged = list(&all)
                .iter()
                .try_fold(keywords, |all, one| merge(all, one, "allOf"))?;
            return Ok(vec![self.value(&merged.into())?]);
        }
        for keyword in ["anyOf", "oneOf"] {
            if let Some(options) = keywords.remove(keyword) {
                let option = |one| self.value(&merge(keywords.clone(), one, keyword)?.into());
                return list(&options).iter().map(option).collect();
            }
        }
        let types = keywords.remove("type").unwrap_or_else(|| json!(TYPES));
        let constant = keywords.remove("const").map(|value| json!([value]));
        if let Some(values) = constant.or_else(|| keywords.remove("enum")) {
            if let Some((other, _)) = keywords.iter().find(|(_, other)| **other != values) {
                return Err(unsupported(other));
            }
            let values = list(&values).iter().filter(|value| has_type(value, &types));
            return Ok(values
                .map(|value| self.rules.text(&value.to_string()))
                .collect());
        }
        let schema = Value::Object(keywords);
        let of_type = |name: &Value| match name.as_str().unwrap_or_default() {
            "object" => self.object(&schema),
            "array" => self.array(&schema),
            "string" => self.string(&schema),
            "integer" | "number" => self
                .rules
                .regex(&numbers::regex(&schema, name == "number")?),
            "boolean" => self.rules.regex("true|false"),
            "null" => self.rules.regex("null"),
            _ => Err(unsupported("type")),
        };
        list(&types).iter().map(of_type).collect()
    }

    fn string(&mut self, schema: &Value) -> Result<Id, String> {
        let (min, max) = (
            schema["minLength"].as_u64().unwrap_or(0),
            schema["maxLength"].as_u64(),
        );
        let inside = match (schema["pattern"].as_str(), schema["format"].as_str()) {
            (None, None) => self.rules.repeat(self.character, min, max),
            _ if min > 0 => Err(unsupported("minLength")),
            _ if max.is_some() => Err(unsupported("maxLength")),
            (Some(pattern), None) => self.rules.pattern(pattern),
            (None, Some("date")) => self.rules.pattern(&format!("^{DATE}$")),
            (None, Some("time")) => self.rules.pattern(&format!("^{TIME}$")),
            (None, Some("date-time")) => self.rules.pattern(&format!("^{DATE}T{TIME}$")),
            (None, Some("uuid")) => self.rules.regex(UUID),
            _ => Err(unsupported("format")),
        }?;
        let quote = self.rules.text("\"");
        Ok(self.rules.sequence(&[quote, inside, quote]))
    }

    fn array(&mut self, schema: &Value) -> Result<Id, String> {
        let prefix = list(&schema["prefixItems"]);
        let min = schema["minItems"].as_u64().unwrap_or(0);
        let closed = (schema["items"] == false).then_some(prefix.len() as u64);
        let max = schema["maxItems"].as_u64().into_iter().chain(closed).min();
        if max.is_some_and(|max| max < min) {
            return Err(unsupported("minItems"));
        }
        let comma = self.sign(",");

        // The first item has no comma, so it never belongs to the repetition.
        let single = (prefix.len().max(1) as u64).min(max.unwrap_or(u64::MAX));
        let mut rest = self.rules.text("");
        if max != Some(single) {
            let item = self.value(&schema["items"])?;
            let item = self.rules.sequence(&[comma, item, self.blanks]);
            rest = self.rules.repeat(
                item,
                min.saturating_sub(single),
                max.map(|max| max - single),
            )?;
        }
        for at in (0..single).rev() {
            let item = self.value(prefix.get(at as usize).unwrap_or(&schema["items"]))?;
            rest = self
                .rules
                .sequence(&[comma, item, self.blanks, rest][usize::from(at == 0)..]);
            if at >= min {
                rest = self.rules.optional(rest);
            }
        }
        let parts = [self.sign("["), rest, self.rules.text("]")];
        Ok(self.rules.sequence(&parts))
    }

    fn object(&mut self, schema: &Value) -> Result<Id, String> {
        let required = list(&schema["required"]);
        let others = &schema["additionalProperties"];
        let mut named = schema["properties"]
            .as_object()
            .cloned()
            .unwrap_or_default();
        for name in required.iter().filter_map(Value::as_str) {
            named.entry(name).or_insert_with(|| others.clone());
        }
        let comma = self.sign(",");

        // Built from the end: the remaining members if they come `first`, and if they come `later`.
        let mut first = self.rules.text("");
        let mut later = first;
        if *others != false {
            let key = self.other_key(&named)?;
            let member = self.member(key, others)?;
            let next = self.rules.sequence(&[comma, member]);
            later = self.rules.many(next);
            let all = self.rules.sequence(&[member, later]);
            first = self.rules.optional(all);
        }
        for (name, own) in named.iter().rev() {
            let key = self.rules.text(&json!(name).to_string());
            let member = self.member(key, own)?;
            let present = self.rules.sequence(&[member, later]);
            let after_comma = self.rules.sequence(&[comma, present]);
            (first, later) = match required.iter().any(|required| required == name) {
                true => (present, after_comma),
                false => (
                    self.rules.either(&[present, first]),
                    self.rules.either(&[after_comma, later]),
                ),
            };
        }
        let parts = [self.sign("{"), first, self.rules.text("}")];
        Ok(self.rules.sequence(&parts))
    }

    fn member(&mut self, key: Id, schema: &Value) -> Result<Id, String> {
        let parts = [
            key,
            self.blanks,
            self.sign(":"),
            self.value(schema)?,
            self.blanks,
        ];
        Ok(self.rules.sequence(&parts))
    }

    /// A key that is none of the names: it leaves their trie, or ends where none of them does.
    fn other_key(&mut self, named: &Map<String, Value>) -> Result<Id, String> {
        let any = self.rules.many(self.character);
        let root = self.rules.open();
        let mut pending = vec![(root, named.keys().map(String::as_str).collect::<Vec<_>>())];
        while let Some((node, rests)) = pending.pop() {
            self.rules.check_size()?;
            if !rests.contains(&"") {
                self.rules.allow(node, &[]);
            }
            let mut branches = BTreeMap::<char, Vec<&str>>::new();
            for mut rest in rests.into_iter().map(str::chars) {
                if let Some(letter) = rest.next() {
                    branches.entry(letter).or_default().push(rest.as_str());
                }
            }
            let other = self.rules.json_class(all_but(branches.keys().copied()));
            self.rules.allow(node, &[other, any]);
            for (letter, rests) in branches {
                let letter = self.rules.json_text(&letter.to_string());
                let child = self.rules.open();
                self.rules.allow(node, &[letter, child]);
                pending.push((child, rests));
            }
        }
        let quote = self.rules.text("\"");
        Ok(self.rules.sequence(&[quote, root, quote]))
    }

    /// Punctuation and the blanks after it.
    fn sign(&mut self, sign: &str) -> Id {
        let sign = self.rules.text(sign);
        self.rules.sequence(&[sign, self.blanks])
    }
}

fn never_enforced() -> impl Iterator<Item = &'static str> {
    relax::UNKNOWN
        .into_iter()
        .chain(relax::PARTIAL)
        .chain(["additionalItems"])
}

/// Joins two schemas that both apply `because` of a keyword, if neither changes the other's meaning.
fn merge(
    own: Map<String, Value>,
    other: &Value,
    because: &str,
) -> Result<Map<String, Value>, String> {
    let other = other.as_object().ok_or_else(|| unsupported(because))?;
    let differs = |keyword: &str| {
        own.get(keyword)
            .is_some_and(|value| *value != other[keyword])
    };
    let is_divided = |pair: &[&str; 2]| {
        [&own, other]
            .iter()
            .all(|side| pair.iter().any(|key| side.contains_key(*key)))
    };
    let pairs = [
        ["properties", "additionalProperties"],
        ["prefixItems", "items"],
    ];
    if constraints(other).any(differs) || pairs.iter().any(is_divided) {
        return Err(unsupported(because));
    }
    Ok(own.into_iter().chain(other.clone()).collect())
}

fn list(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(all) => all,
        one => std::slice::from_ref(one),
    }
}
