//! Turns regular expressions into rules, for plain text or for the inside of a JSON string.

use regex_syntax::hir::{Class, ClassUnicode, Hir, HirKind, Look};
use serde_json::Value;

use super::rules::{Id, Rule, Rules, all_but};

/// Where a part of an expression stands.
#[derive(Clone, Copy)]
struct Place {
    in_json: bool,
    is_first: bool,
    is_last: bool,
}

impl Rules {
    /// Text that matches from start to end.
    pub fn regex(&mut self, regex: &str) -> Result<Id, String> {
        self.whole(&parse(regex)?, false)
    }

    /// The inside of a JSON string in which `pattern` is found. In schemas, `\d` and `\w` are ASCII.
    pub fn pattern(&mut self, pattern: &str) -> Result<Id, String> {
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
        let found = self.open();
        for option in options {
            let before = padding(option.properties().look_set_prefix().contains(Look::Start));
            let after = padding(option.properties().look_set_suffix().contains(Look::End));
            let padded = self.whole(&Hir::concat(vec![before, option.clone(), after]), true)?;
            self.allow(found, &[padded]);
        }
        Ok(found)
    }

    /// Text as it stands inside a JSON string.
    pub fn json_text(&mut self, text: &str) -> Id {
        let quoted = Value::from(text).to_string();
        self.text(&quoted[1..quoted.len() - 1])
    }

    /// A character inside a JSON string. Control characters need a short escape, such as `\n`.
    pub fn json_class(&mut self, mut class: ClassUnicode) -> Id {
        let has = |c: &char| {
            class
                .iter()
                .any(|range| (range.start()..=range.end()).contains(c))
        };
        let escaped = "\"\\\n\r\t".chars().filter(has);
        let mut options: Vec<Id> = escaped.map(|c| self.json_text(&c.to_string())).collect();
        class.intersect(&all_but(('\0'..' ').chain(['"', '\\'])));
        if !class.ranges().is_empty() {
            options.push(self.add(Rule::Class(class)));
        }
        self.either(&options)
    }

    fn whole(&mut self, hir: &Hir, in_json: bool) -> Result<Id, String> {
        self.part(
            hir,
            Place {
                in_json,
                is_first: true,
                is_last: true,
            },
        )
    }

    fn part(&mut self, hir: &Hir, place: Place) -> Result<Id, String> {
        self.check_size()?;
        let within = |is_first: bool, is_last: bool| Place {
            is_first: place.is_first && is_first,
            is_last: place.is_last && is_last,
            ..place
        };
        Ok(match hir.kind() {
            HirKind::Empty => self.text(""),
            HirKind::Look(Look::Start) if place.is_first => self.text(""),
            HirKind::Look(Look::End) if place.is_last => self.text(""),
            HirKind::Look(_) => {
                return Err(
                    "llama.cpp cannot enforce `\\b`, or `^` and `$` inside a pattern".to_owned(),
                );
            }
            HirKind::Literal(text) if place.in_json => {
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
                match place.in_json {
                    true => self.json_class(class),
                    false => self.add(Rule::Class(class)),
                }
            }
            HirKind::Capture(group) => self.part(&group.sub, place)?,
            HirKind::Repetition(repeated) => {
                let item = self.part(&repeated.sub, within(false, false))?;
                self.repeat(item, repeated.min.into(), repeated.max.map(u64::from))?
            }
            HirKind::Concat(all) => {
                let part = |(at, hir)| self.part(hir, within(at == 0, at + 1 == all.len()));
                let parts: Vec<Id> = all.iter().enumerate().map(part).collect::<Result<_, _>>()?;
                self.sequence(&parts)
            }
            HirKind::Alternation(all) => {
                let options: Vec<Id> = all
                    .iter()
                    .map(|hir| self.part(hir, place))
                    .collect::<Result<_, _>>()?;
                self.either(&options)
            }
        })
    }
}

fn parse(regex: &str) -> Result<Hir, String> {
    regex_syntax::parse(regex).map_err(|error| crate::grammar::bounded(&error.to_string()))
}
