//! A grammar over characters, and its text in GBNF.

use std::collections::BTreeSet;

use regex_syntax::hir::{ClassUnicode, ClassUnicodeRange};

/// llama.cpp refuses 2,000 repetitions, so more than this many are written in steps.
const MAX_REPEATS_PER_RULE: u64 = 1000;
/// The most rules, characters, ranges and repetitions together. llama.cpp expands them all in memory.
const MAX_EXPORTED_GBNF_ELEMENTS: u64 = 500_000;
/// The longest marker that ends a text, in bytes. Its rules take cubic time.
const MAX_GBNF_END_MARKER_BYTES: usize = 64;
/// The longest chain of rules that begin with one another.
const MAX_RULE_CHAIN_DEPTH: u32 = 1000;

/// The index of a rule in [`GbnfBuilder`].
pub type GbnfRuleId = usize;

pub enum GbnfRule {
    Text(String),
    Class(ClassUnicode),
    Sequence(Vec<GbnfRuleId>),
    Choice(Vec<GbnfRuleId>),
    Repeat(GbnfRuleId, u64, Option<u64>),
}

#[derive(Default)]
pub struct GbnfBuilder {
    pub all: Vec<GbnfRule>,
    size: u64,
}

impl GbnfBuilder {
    pub fn add(&mut self, rule: GbnfRule) -> GbnfRuleId {
        self.size += 1 + match &rule {
            GbnfRule::Text(text) => text.len() as u64,
            GbnfRule::Class(class) => class.ranges().len() as u64,
            GbnfRule::Repeat(_, min, max) => max.unwrap_or(*min),
            _ => 0,
        };
        self.all.push(rule);
        self.all.len() - 1
    }

    pub fn check_size(&self) -> Result<(), String> {
        if self.size > MAX_EXPORTED_GBNF_ELEMENTS {
            Err(format!(
                "for llama.cpp, it has more than {MAX_EXPORTED_GBNF_ELEMENTS} parts; lower its lengths and repetitions"
            ))
        } else {
            Ok(())
        }
    }

    pub fn text(&mut self, text: &str) -> GbnfRuleId {
        self.add(GbnfRule::Text(text.to_owned()))
    }

    pub fn sequence(&mut self, parts: &[GbnfRuleId]) -> GbnfRuleId {
        match parts {
            [] => self.text(""),
            [only] => *only,
            _ => self.add(GbnfRule::Sequence(parts.to_vec())),
        }
    }

    pub fn choice(&mut self, options: &[GbnfRuleId]) -> GbnfRuleId {
        match options {
            [only] => *only,
            _ => self.add(GbnfRule::Choice(options.to_vec())),
        }
    }

    /// A rule that gets its alternatives later, from [`Self::add_alternative`].
    pub fn declare(&mut self) -> GbnfRuleId {
        self.choice(&[])
    }

    pub fn add_alternative(&mut self, rule: GbnfRuleId, parts: &[GbnfRuleId]) {
        let option = self.sequence(parts);
        if let GbnfRule::Choice(options) = &mut self.all[rule] {
            options.push(option);
        }
    }

    pub fn optional(&mut self, item: GbnfRuleId) -> GbnfRuleId {
        self.add(GbnfRule::Repeat(item, 0, Some(1)))
    }

    pub fn zero_or_more(&mut self, item: GbnfRuleId) -> GbnfRuleId {
        self.add(GbnfRule::Repeat(item, 0, None))
    }

    pub fn repeat(
        &mut self,
        item: GbnfRuleId,
        min: u64,
        max: Option<u64>,
    ) -> Result<GbnfRuleId, String> {
        self.check_size()?;
        match max.unwrap_or(min) {
            most if most < min => {
                return Err(format!(
                    "it needs at least {min} and at most {most} repetitions"
                ));
            }
            ..=MAX_REPEATS_PER_RULE => return Ok(self.add(GbnfRule::Repeat(item, min, max))),
            _ => {}
        }
        let step = self.add(GbnfRule::Repeat(
            item,
            MAX_REPEATS_PER_RULE,
            Some(MAX_REPEATS_PER_RULE),
        ));
        let rest = self.repeat(
            item,
            min.saturating_sub(MAX_REPEATS_PER_RULE),
            max.map(|max| max - MAX_REPEATS_PER_RULE),
        )?;
        let mut options = vec![self.sequence(&[step, rest])];
        if min < MAX_REPEATS_PER_RULE {
            options.push(self.add(GbnfRule::Repeat(item, min, Some(MAX_REPEATS_PER_RULE - 1))));
        }
        Ok(self.choice(&options))
    }

    /// Text that ends with its first `marker` if `includes_marker`, and otherwise text without one. There is a rule for
    /// each number of the marker's characters that the text so far ends with.
    pub fn text_until(
        &mut self,
        marker: &str,
        includes_marker: bool,
    ) -> Result<GbnfRuleId, String> {
        self.check_size()?;
        if marker.len() > MAX_GBNF_END_MARKER_BYTES {
            return Err(format!(
                "text may end with a marker of at most {MAX_GBNF_END_MARKER_BYTES} bytes"
            ));
        }
        let marker: Vec<char> = marker.chars().collect();
        let letters: BTreeSet<char> = marker.iter().copied().collect();
        let mut states: Vec<GbnfRuleId> = marker.iter().map(|_| self.declare()).collect();
        states.push(self.text(""));
        for matched in 0..marker.len() {
            let mut advancing = Vec::new();
            for letter in &letters {
                let suffix = [&marker[..matched], &[*letter]].concat();
                let Some(next) = (1..=suffix.len()).rfind(|n| suffix.ends_with(&marker[..*n]))
                else {
                    continue;
                };
                advancing.push(*letter);
                if includes_marker || next < marker.len() {
                    let letter = self.text(&letter.to_string());
                    self.add_alternative(states[matched], &[letter, states[next]]);
                }
            }
            let other = self.add(GbnfRule::Class(class_excluding(advancing)));
            self.add_alternative(states[matched], &[other, states[0]]);
            if !includes_marker {
                self.add_alternative(states[matched], &[]);
            }
        }
        Ok(states[0])
    }

    pub fn to_gbnf(&self, root: GbnfRuleId) -> Result<String, String> {
        self.check_size()?;
        let names = |ids: &[GbnfRuleId]| ids.iter().map(|id| format!("r{id}")).collect::<Vec<_>>();
        let range = |range: &ClassUnicodeRange| {
            format!("{}-{}", escape(range.start()), escape(range.end()))
        };
        let mut nullable = vec![None; self.all.len()];
        let mut gbnf = format!("root ::= r{root}\n");
        for (id, rule) in self.all.iter().enumerate() {
            self.is_nullable(id, 0, &mut nullable)?;
            let body = match rule {
                GbnfRule::Text(text) => {
                    format!("\"{}\"", text.chars().map(escape).collect::<String>())
                }
                GbnfRule::Class(class) => {
                    format!("[{}]", class.iter().map(range).collect::<String>())
                }
                GbnfRule::Sequence(parts) => names(parts).join(" "),
                GbnfRule::Choice(options) => names(options).join(" | "),
                GbnfRule::Repeat(item, min, None) => format!("r{item}{{{min},}}"),
                GbnfRule::Repeat(item, min, Some(max)) => format!("r{item}{{{min},{max}}}"),
            };
            if body.is_empty() || body == "[]" {
                return Err("a part of it allows no text".to_owned());
            }
            if matches!(rule, GbnfRule::Text(text) if text.contains('\0'))
                || body == r"[\u0000-\u0000]"
            {
                return Err("llama.cpp cannot write the character U+0000".to_owned());
            }
            gbnf += &format!("r{id} ::= {body}\n");
        }
        Ok(gbnf)
    }

    /// Fails if a rule can reach itself without reading anything, which llama.cpp cannot follow.
    fn is_nullable(
        &self,
        id: GbnfRuleId,
        depth: u32,
        nullable: &mut [Option<bool>],
    ) -> Result<bool, String> {
        if let Some(is_empty) = nullable[id] {
            return Ok(is_empty);
        }
        if depth > MAX_RULE_CHAIN_DEPTH {
            return Err(
                "llama.cpp cannot enforce left recursion; write it as a repetition".to_owned(),
            );
        }
        let mut inner = |id: &GbnfRuleId| self.is_nullable(*id, depth + 1, nullable);
        let is_empty = match &self.all[id] {
            GbnfRule::Text(text) => text.is_empty(),
            GbnfRule::Class(_) => false,
            GbnfRule::Sequence(parts) => parts
                .iter()
                .map(inner)
                .find(|part| *part != Ok(true))
                .unwrap_or(Ok(true))?,
            GbnfRule::Choice(options) => options
                .iter()
                .try_fold(false, |any, id| inner(id).map(|one| any || one))?,
            GbnfRule::Repeat(item, _, None) if inner(item)? => {
                return Err(
                    "llama.cpp cannot enforce an endless repetition of what may be empty"
                        .to_owned(),
                );
            }
            GbnfRule::Repeat(item, min, _) => inner(item)? || *min == 0,
        };
        nullable[id] = Some(is_empty);
        Ok(is_empty)
    }
}

/// The class of all other characters.
pub fn class_excluding(characters: impl IntoIterator<Item = char>) -> ClassUnicode {
    let mut class = ClassUnicode::new(characters.into_iter().map(|c| ClassUnicodeRange::new(c, c)));
    class.negate();
    class
}

/// Escapes a character for GBNF. Never uses `\x`: xgrammar would read the digits and letters after it as a part of the
/// number.
fn escape(c: char) -> String {
    match c {
        _ if c.is_ascii_alphanumeric() => c.to_string(),
        _ if c.is_ascii() => format!("\\u{:04X}", u32::from(c)),
        _ => format!("\\U{:08X}", u32::from(c)),
    }
}
