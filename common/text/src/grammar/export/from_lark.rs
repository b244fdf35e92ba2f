//! Turns Lark into rules: plain grammars, `%json`, `%lark`, tokens, and the free text of our own grammars.
//!
//! In llguidance, free text ends at a special token or a lazy marker. llama.cpp lets it run on through
//! both, so that anything could follow. Therefore the rule of free text excludes what ends it.
//!
//! Tokens become their names, by which llama.cpp matches them. Its own rules for tokens abort the server
//! (build 9222) when a token runs on from characters into such a rule.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::chat::Token;
use serde_json::Value;

use super::from_schema;
use super::rules::{Id, Rule, Rules};
use crate::grammar::{thinking, tokens};

/// How deeply groups and grammars may be nested.
const DEPTH: u32 = 40;
/// The text of an argument in DSML, up to the token in its closing tag.
const BEFORE_TAG: &str = r"(?s:.*)<\/";

struct Reader<'a> {
    rules: &'a mut Rules,
    rest: &'a str,
    scope: Scope<'a>,
    /// The token that ended the last free text in this rule.
    end_of_text: Option<&'a str>,
    tokens: BTreeMap<Token, &'a str>,
}

/// The names of one grammar.
#[derive(Default)]
struct Scope<'a> {
    names: BTreeMap<&'a str, Id>,
    defined: BTreeSet<&'a str>,
    /// `TEXT` is any text.
    has_text: bool,
    /// What the lazy rule `marker` ends with.
    marker: Option<String>,
}

pub fn read(rules: &mut Rules, lark: &str) -> Result<Id, String> {
    let scope = Scope {
        has_text: lark.contains(&format!("\n{}", thinking::TEXT)),
        ..Scope::default()
    };
    let mut reader = Reader {
        rules,
        rest: lark,
        scope,
        end_of_text: None,
        tokens: tokens::listed(lark).collect(),
    };
    let root = reader.grammar(0)?;
    match reader.rest {
        "" => Ok(root),
        _ => Err(reader.unsupported()),
    }
}

impl<'a> Reader<'a> {
    fn grammar(&mut self, depth: u32) -> Result<Id, String> {
        let root = self.named("start");
        loop {
            while self.skip("\n") {}
            if self.rest.is_empty() || self.rest.starts_with('}') {
                break;
            }
            self.rule(depth)?;
        }
        let scope = &self.scope;
        if let Some(name) = scope
            .names
            .keys()
            .find(|name| !scope.defined.contains(*name))
        {
            return Err(format!("it has no rule `{name}`"));
        }
        if let (Some(marker), Some(text)) = (&scope.marker, scope.names.get("TEXT")) {
            self.rules.all[*text] = Rule::Sequence(vec![self.rules.until(marker, false)?]);
        }
        Ok(root)
    }

    fn rule(&mut self, depth: u32) -> Result<(), String> {
        self.rules.check_size()?;
        self.skip("?");
        let name = self.name()?;
        self.end_of_text = None;
        let body = if self.scope.has_text && self.skip("[lazy]: TEXT ") {
            let marker = self.literal()?;
            if name == "marker" {
                self.scope.marker = Some(marker.clone());
            }
            self.rules.until(&marker, true)?
        } else if name.starts_with("thought_") && self.rest.starts_with('[') {
            return Err(
                "a thinking budget needs a model with a token for the end of its thinking"
                    .to_owned(),
            );
        } else {
            self.expect(":")?;
            self.options(depth)?
        };
        let rule = self.named(name);
        self.rules.allow(rule, &[body]);
        self.scope.defined.insert(name);
        Ok(())
    }

    fn options(&mut self, depth: u32) -> Result<Id, String> {
        if depth > DEPTH {
            return Err(format!("its groups are nested more than {DEPTH} deep"));
        }
        let mut options = Vec::new();
        loop {
            let mut parts = Vec::new();
            self.blanks();
            while !self.rest.is_empty() && !self.rest.starts_with(['|', ')', ']', '}', '\n']) {
                let atom = self.atom(depth)?;
                parts.push(self.repeated(atom)?);
                self.blanks();
            }
            options.push(self.rules.sequence(&parts));
            while self.skip("\n") {}
            if !self.skip("|") {
                return Ok(self.rules.either(&options));
            }
        }
    }

    fn atom(&mut self, depth: u32) -> Result<Id, String> {
        if self.skip("(") {
            let group = self.options(depth + 1)?;
            self.expect(")").map(|()| group)
        } else if self.skip("[") {
            let group = self.options(depth + 1)?;
            self.expect("]").map(|()| self.rules.optional(group))
        } else if self.skip("%json") {
            let schema = self.json()?;
            from_schema::read(self.rules, &schema)
        } else if self.skip("%lark") {
            self.expect("{")?;
            let outer = std::mem::take(&mut self.scope);
            let inner = self.grammar(depth + 1)?;
            self.scope = outer;
            self.expect("}").map(|()| inner)
        } else if let Some(name) = self.token() {
            Ok(self.rules.text(name))
        } else if self.rest.starts_with('"') {
            let text = self.literal()?;
            Ok(self.rules.text(&text))
        } else if self.skip("/") {
            self.regex()
        } else {
            let name = self.name()?;
            if name != "TEXT" || !self.scope.has_text {
                return Ok(self.named(name));
            }
            let end = self.token();
            self.end_of_text = end.or(self.end_of_text);
            match self.end_of_text {
                Some(marker) => self.rules.until(marker, end.is_some()),
                None => Ok(self.named(name)),
            }
        }
    }

    /// A regular expression, after its first slash.
    fn regex(&mut self) -> Result<Id, String> {
        let mut is_escaped = false;
        let is_end = |c| {
            let is_end = c == '/' && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            is_end
        };
        let (regex, rest) = self
            .rest
            .split_once(is_end)
            .ok_or_else(|| self.unsupported())?;
        self.rest = rest.trim_start_matches(['i', 'm', 's', 'u', 'x']);
        let flags = &rest[..rest.len() - self.rest.len()];
        if regex == BEFORE_TAG
            && let Some(name) = self.token()
        {
            return self.rules.until(&format!("</{name}"), true);
        }
        self.rules.regex(&format!("(?{flags}:{regex})"))
    }

    /// Reads `<[7]>` and returns that token's name, if the grammar lists it.
    fn token(&mut self) -> Option<&'a str> {
        self.blanks();
        let (number, rest) = self.rest.strip_prefix("<[")?.split_once("]>")?;
        let name = self.tokens.get(&number.parse().ok()?)?;
        self.rest = rest;
        Some(name)
    }

    fn repeated(&mut self, item: Id) -> Result<Id, String> {
        for (sign, min, max) in [("*", 0, None), ("+", 1, None), ("?", 0, Some(1))] {
            if self.skip(sign) {
                return self.rules.repeat(item, min, max);
            }
        }
        if !self.skip("{") {
            return Ok(item);
        }
        let min = self.count();
        let max = if self.skip(",") { self.count() } else { min };
        self.expect("}")?;
        self.rules.repeat(item, min.unwrap_or(0), max)
    }

    fn count(&mut self) -> Option<u64> {
        self.blanks();
        let (digits, rest) = self
            .rest
            .split_at(self.rest.find(|c: char| !c.is_ascii_digit())?);
        digits.parse().ok().inspect(|_| self.rest = rest)
    }

    fn literal(&mut self) -> Result<String, String> {
        let before = self.rest;
        match self.json()? {
            // The suffix would ignore case.
            Value::String(text) if !self.rest.starts_with('i') => Ok(text),
            _ => {
                self.rest = before;
                Err(self.unsupported())
            }
        }
    }

    fn json(&mut self) -> Result<Value, String> {
        let mut values = serde_json::Deserializer::from_str(self.rest).into_iter();
        let value = values
            .next()
            .and_then(Result::ok)
            .ok_or_else(|| self.unsupported())?;
        self.rest = &self.rest[values.byte_offset()..];
        Ok(value)
    }

    fn name(&mut self) -> Result<&'a str, String> {
        let rest = self
            .rest
            .trim_start_matches(crate::grammar::gbnf::is_name_char);
        let name = &self.rest[..self.rest.len() - rest.len()];
        self.rest = rest;
        match name {
            "" => Err(self.unsupported()),
            name => Ok(name),
        }
    }

    fn named(&mut self, name: &'a str) -> Id {
        *self
            .scope
            .names
            .entry(name)
            .or_insert_with(|| self.rules.open())
    }

    /// Skips blanks and a comment, up to the end of the line.
    fn blanks(&mut self) {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\r']);
        if self.rest.starts_with("//") || self.rest.starts_with('#') {
            self.rest = self.rest.trim_start_matches(|c| c != '\n');
        }
    }

    fn skip(&mut self, sign: &str) -> bool {
        self.blanks();
        self.rest
            .strip_prefix(sign)
            .inspect(|rest| self.rest = *rest)
            .is_some()
    }

    fn expect(&mut self, sign: &str) -> Result<(), String> {
        self.skip(sign)
            .then_some(())
            .ok_or_else(|| self.unsupported())
    }

    fn unsupported(&self) -> String {
        let line = self.rest.lines().next().unwrap_or_default();
        format!("llama.cpp cannot enforce the grammar at `{line:.40}`")
    }
}
