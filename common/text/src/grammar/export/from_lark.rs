//! Turns Lark into rules: plain grammars, `%json`, `%lark`, tokens, and the free text of our own grammars.
//!
//! In llguidance, free text ends at a special token or a lazy marker. llama.cpp lets it run on through
//! both, so that anything could follow. Therefore the rule of free text excludes what ends it.
//!
//! Tokens become their names, by which llama.cpp matches them. Its own rules for tokens abort the server
//! (build 9222) when a token runs on from characters into such a rule.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::chat::TokenId;
use serde_json::Value;

use super::from_schema;
use super::rules::{GbnfBuilder, GbnfRule, GbnfRuleId};
use crate::grammar::{thinking, tokens};

/// How deeply groups and grammars may be nested.
const MAX_LARK_NESTING_DEPTH: u32 = 40;
/// The text of an argument in DSML, up to the token in its closing tag.
const DSML_ARGUMENT_REGEX: &str = r"(?s:.*)<\/";

struct LarkParser<'a> {
    rules: &'a mut GbnfBuilder,
    rest: &'a str,
    scope: LarkScope<'a>,
    /// The token that ended the last free text in this rule.
    end_of_text: Option<&'a str>,
    tokens: BTreeMap<TokenId, &'a str>,
}

/// The rule names of one grammar. A nested `%lark` has its own.
#[derive(Default)]
struct LarkScope<'a> {
    names: BTreeMap<&'a str, GbnfRuleId>,
    defined: BTreeSet<&'a str>,
    /// The grammar has our terminal `TEXT`, which is any text.
    has_text_rule: bool,
    /// What the lazy rule `marker` ends with.
    marker: Option<String>,
}

pub fn convert(rules: &mut GbnfBuilder, lark: &str) -> Result<GbnfRuleId, String> {
    let scope = LarkScope {
        has_text_rule: lark.contains(&format!("\n{}", thinking::ANY_TEXT_RULE)),
        ..LarkScope::default()
    };
    let mut parser = LarkParser {
        rules,
        rest: lark,
        scope,
        end_of_text: None,
        tokens: tokens::listed_tokens(lark).collect(),
    };
    let root = parser.parse_grammar(0)?;
    match parser.rest {
        "" => Ok(root),
        _ => Err(parser.unsupported()),
    }
}

impl<'a> LarkParser<'a> {
    fn parse_grammar(&mut self, depth: u32) -> Result<GbnfRuleId, String> {
        let root = self.rule_id("start");
        loop {
            while self.skip("\n") {}
            if self.rest.is_empty() || self.rest.starts_with('}') {
                break;
            }
            self.parse_rule(depth)?;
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
            self.rules.all[*text] = GbnfRule::Sequence(vec![self.rules.text_until(marker, false)?]);
        }
        Ok(root)
    }

    fn parse_rule(&mut self, depth: u32) -> Result<(), String> {
        self.rules.check_size()?;
        self.skip("?");
        let name = self.parse_name()?;
        self.end_of_text = None;
        let body = if self.scope.has_text_rule && self.skip("[lazy]: TEXT ") {
            let marker = self.parse_literal()?;
            if name == "marker" {
                self.scope.marker = Some(marker.clone());
            }
            self.rules.text_until(&marker, true)?
        } else if name.starts_with("thought_") && self.rest.starts_with('[') {
            return Err(
                "a thinking budget needs a model with a token for the end of its thinking"
                    .to_owned(),
            );
        } else {
            self.expect(":")?;
            self.parse_alternatives(depth)?
        };
        let rule = self.rule_id(name);
        self.rules.add_alternative(rule, &[body]);
        self.scope.defined.insert(name);
        Ok(())
    }

    fn parse_alternatives(&mut self, depth: u32) -> Result<GbnfRuleId, String> {
        if depth > MAX_LARK_NESTING_DEPTH {
            return Err(format!(
                "its groups are nested more than {MAX_LARK_NESTING_DEPTH} deep"
            ));
        }
        let mut alternatives = Vec::new();
        loop {
            let mut parts = Vec::new();
            self.skip_blanks();
            while !self.rest.is_empty() && !self.rest.starts_with(['|', ')', ']', '}', '\n']) {
                let atom = self.parse_atom(depth)?;
                parts.push(self.parse_repetition(atom)?);
                self.skip_blanks();
            }
            alternatives.push(self.rules.sequence(&parts));
            while self.skip("\n") {}
            if !self.skip("|") {
                return Ok(self.rules.choice(&alternatives));
            }
        }
    }

    fn parse_atom(&mut self, depth: u32) -> Result<GbnfRuleId, String> {
        if self.skip("(") {
            let group = self.parse_alternatives(depth + 1)?;
            self.expect(")").map(|()| group)
        } else if self.skip("[") {
            let group = self.parse_alternatives(depth + 1)?;
            self.expect("]").map(|()| self.rules.optional(group))
        } else if self.skip("%json") {
            let schema = self.parse_json()?;
            from_schema::convert(self.rules, &schema)
        } else if self.skip("%lark") {
            self.expect("{")?;
            let outer = std::mem::take(&mut self.scope);
            let inner = self.parse_grammar(depth + 1)?;
            self.scope = outer;
            self.expect("}").map(|()| inner)
        } else if let Some(name) = self.parse_token() {
            Ok(self.rules.text(name))
        } else if self.rest.starts_with('"') {
            let text = self.parse_literal()?;
            Ok(self.rules.text(&text))
        } else if self.skip("/") {
            self.parse_regex()
        } else {
            let name = self.parse_name()?;
            if name != "TEXT" || !self.scope.has_text_rule {
                return Ok(self.rule_id(name));
            }
            let end = self.parse_token();
            self.end_of_text = end.or(self.end_of_text);
            match self.end_of_text {
                Some(marker) => self.rules.text_until(marker, end.is_some()),
                None => Ok(self.rule_id(name)),
            }
        }
    }

    /// Parses a regular expression, after its first slash.
    fn parse_regex(&mut self) -> Result<GbnfRuleId, String> {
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
        if regex == DSML_ARGUMENT_REGEX
            && let Some(name) = self.parse_token()
        {
            return self.rules.text_until(&format!("</{name}"), true);
        }
        self.rules.regex(&format!("(?{flags}:{regex})"))
    }

    /// Reads `<[7]>` and returns that token's name, if the grammar lists it.
    fn parse_token(&mut self) -> Option<&'a str> {
        self.skip_blanks();
        let (number, rest) = self.rest.strip_prefix("<[")?.split_once("]>")?;
        let name = self.tokens.get(&number.parse().ok()?)?;
        self.rest = rest;
        Some(name)
    }

    fn parse_repetition(&mut self, item: GbnfRuleId) -> Result<GbnfRuleId, String> {
        for (symbol, min, max) in [("*", 0, None), ("+", 1, None), ("?", 0, Some(1))] {
            if self.skip(symbol) {
                return self.rules.repeat(item, min, max);
            }
        }
        if !self.skip("{") {
            return Ok(item);
        }
        let min = self.parse_count();
        let max = if self.skip(",") {
            self.parse_count()
        } else {
            min
        };
        self.expect("}")?;
        self.rules.repeat(item, min.unwrap_or(0), max)
    }

    fn parse_count(&mut self) -> Option<u64> {
        self.skip_blanks();
        let (digits, rest) = self
            .rest
            .split_at(self.rest.find(|c: char| !c.is_ascii_digit())?);
        digits.parse().ok().inspect(|_| self.rest = rest)
    }

    fn parse_literal(&mut self) -> Result<String, String> {
        let before = self.rest;
        match self.parse_json()? {
            // The suffix would ignore case.
            Value::String(text) if !self.rest.starts_with('i') => Ok(text),
            _ => {
                self.rest = before;
                Err(self.unsupported())
            }
        }
    }

    fn parse_json(&mut self) -> Result<Value, String> {
        let mut values = serde_json::Deserializer::from_str(self.rest).into_iter();
        let value = values
            .next()
            .and_then(Result::ok)
            .ok_or_else(|| self.unsupported())?;
        self.rest = &self.rest[values.byte_offset()..];
        Ok(value)
    }

    fn parse_name(&mut self) -> Result<&'a str, String> {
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

    fn rule_id(&mut self, name: &'a str) -> GbnfRuleId {
        *self
            .scope
            .names
            .entry(name)
            .or_insert_with(|| self.rules.declare())
    }

    /// Skips blanks and a comment, up to the end of the line.
    fn skip_blanks(&mut self) {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\r']);
        if self.rest.starts_with("//") || self.rest.starts_with('#') {
            self.rest = self.rest.trim_start_matches(|c| c != '\n');
        }
    }

    fn skip(&mut self, symbol: &str) -> bool {
        self.skip_blanks();
        self.rest
            .strip_prefix(symbol)
            .inspect(|rest| self.rest = *rest)
            .is_some()
    }

    fn expect(&mut self, symbol: &str) -> Result<(), String> {
        self.skip(symbol)
            .then_some(())
            .ok_or_else(|| self.unsupported())
    }

    fn unsupported(&self) -> String {
        let line = self.rest.lines().next().unwrap_or_default();
        format!("llama.cpp cannot enforce the grammar at `{line:.40}`")
    }
}
