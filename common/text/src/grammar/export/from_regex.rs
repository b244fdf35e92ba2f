//! Turns regular expressions into rules, for plain text or for the inside of a JSON string.

use regex_syntax::hir::{Class, ClassUnicode, Hir, HirKind, Look};
use serde_json::Value;

use super::rules::{GbnfBuilder, GbnfRule, GbnfRuleId, class_excluding};

/// Where a part of an expression stands.
#[derive(Clone, Copy)]
struct RegexSubexpressionPosition {
    in_json: bool,
    is_first: bool,
    is_last: bool,
}

impl GbnfBuilder {
    /// Text that matches from start to end.
    pub fn regex(&mut self, regex: &str) -> Result<GbnfRuleId, String> {
        self.convert_regex(&parse(regex)?, false)
    }

    /// The inside of a JSON string in which `pattern` is found. In schemas, `\d` and `\w` are ASCII.
    pub fn pattern(&mut self, pattern: &str) -> Result<GbnfRuleId, String> {
        let hir = parse(&llguidance::regex_to_lark(pattern, "dw"))?;
        let options = match hir.kind() {
            HirKind::Alternation(options) => options,
            _ => std::slice::from_ref(&hir),
        };
        let any = parse("(?s:.*)")?;
        let padding = |is_anchored| {
            if is_anchored {
                Hir::empty()
            } else {
                any.clone()
            }
        };
        let rule = self.declare();
        for option in options {
            let prefix = padding(option.properties().look_set_prefix().contains(Look::Start));
            let suffix = padding(option.properties().look_set_suffix().contains(Look::End));
            let padded =
                self.convert_regex(&Hir::concat(vec![prefix, option.clone(), suffix]), true)?;
            self.add_alternative(rule, &[padded]);
        }
        Ok(rule)
    }

    /// Text as it stands inside a JSON string.
    pub fn json_text(&mut self, text: &str) -> GbnfRuleId {
        let quoted = Value::from(text).to_string();
        self.text(&quoted[1..quoted.len() - 1])
    }

    /// A character inside a JSON string. Control characters need a short escape, such as `\n`.
    pub fn json_class(&mut self, mut class: ClassUnicode) -> GbnfRuleId {
        let has = |c: &char| {
            class
                .iter()
                .any(|range| (range.start()..=range.end()).contains(c))
        };
        let escaped = "\"\\\n\r\t".chars().filter(has);
        let mut options: Vec<GbnfRuleId> =
            escaped.map(|c| self.json_text(&c.to_string())).collect();
        class.intersect(&class_excluding(('\0'..' ').chain(['"', '\\'])));
        if !class.ranges().is_empty() {
            options.push(self.add(GbnfRule::Class(class)));
        }
        self.choice(&options)
    }

    fn convert_regex(&mut self, hir: &Hir, in_json: bool) -> Result<GbnfRuleId, String> {
        self.convert_part(
            hir,
            RegexSubexpressionPosition {
                in_json,
                is_first: true,
                is_last: true,
            },
        )
    }

    fn convert_part(
        &mut self,
        hir: &Hir,
        position: RegexSubexpressionPosition,
    ) -> Result<GbnfRuleId, String> {
        self.check_size()?;
        let inner_position = |is_first: bool, is_last: bool| RegexSubexpressionPosition {
            is_first: position.is_first && is_first,
            is_last: position.is_last && is_last,
            ..position
        };
        Ok(match hir.kind() {
            HirKind::Empty => self.text(""),
            HirKind::Look(Look::Start) if position.is_first => self.text(""),
            HirKind::Look(Look::End) if position.is_last => self.text(""),
            HirKind::Look(_) => {
                return Err(
                    "llama.cpp cannot enforce `\\b`, or `^` and `$` inside a pattern".to_owned(),
                );
            }
            HirKind::Literal(text) if position.in_json => {
                self.json_text(&String::from_utf8_lossy(&text.0))
            }
            HirKind::Literal(text) => self.text(&String::from_utf8_lossy(&text.0)),
            HirKind::Class(class) => {
                let class = match class {
                    Class::Unicode(class) => class.clone(),
                    Class::Bytes(class) => class
                        .to_unicode_class()
                        .ok_or("a class has bytes that are not text")?,
                };
                if position.in_json {
                    self.json_class(class)
                } else {
                    self.add(GbnfRule::Class(class))
                }
            }
            HirKind::Capture(group) => self.convert_part(&group.sub, position)?,
            HirKind::Repetition(repeated) => {
                let item = self.convert_part(&repeated.sub, inner_position(false, false))?;
                self.repeat(item, repeated.min.into(), repeated.max.map(u64::from))?
            }
            HirKind::Concat(all) => {
                let part = |(at, hir)| {
                    self.convert_part(hir, inner_position(at == 0, at + 1 == all.len()))
                };
                let parts: Vec<GbnfRuleId> =
                    all.iter().enumerate().map(part).collect::<Result<_, _>>()?;
                self.sequence(&parts)
            }
            HirKind::Alternation(all) => {
                let options: Vec<GbnfRuleId> = all
                    .iter()
                    .map(|hir| self.convert_part(hir, position))
                    .collect::<Result<_, _>>()?;
                self.choice(&options)
            }
        })
    }
}

fn parse(regex: &str) -> Result<Hir, String> {
    regex_syntax::parse(regex).map_err(|error| crate::grammar::shorten_reason(&error.to_string()))
}
