//! A grammar over characters, and its text in GBNF.

use std::collections::BTreeSet;

use regex_syntax::hir::{ClassUnicode, ClassUnicodeRange};

/// llama.cpp refuses 2,000 repetitions, so more than this many are written in steps.
const STEP: u64 = 1000;
/// The most rules, characters, ranges and repetitions together. llama.cpp expands them all in memory.
const SIZE: u64 = 500_000;
/// The longest marker that ends a text, in bytes. Its rules take cubic time.
const MARKER_BYTES: usize = 64;
/// The longest chain of rules that begin with one another.
const CHAIN: u32 = 1000;

/// The number of a rule.
pub type Id = usize;

pub enum Rule {
    Text(String),
    Class(ClassUnicode),
    Sequence(Vec<Id>),
    Either(Vec<Id>),
    Repeat(Id, u64, Option<u64>),
}

#[derive(Default)]
pub struct Rules {
    pub all: Vec<Rule>,
    size: u64,
}

impl Rules {
    pub fn add(&mut self, rule: Rule) -> Id {
        self.size += 1 + match &rule {
            Rule::Text(text) => text.len() as u64,
            Rule::Class(class) => class.ranges().len() as u64,
            Rule::Repeat(_, min, max) => max.unwrap_or(*min),
            _ => 0,
        };
        self.all.push(rule);
        self.all.len() - 1
    }

    pub fn check_size(&self) -> Result<(), String> {
        match self.size > SIZE {
            true => Err(format!(
                "for llama.cpp, it has more than {SIZE} parts; lower its lengths and repetitions"
            )),
            false => Ok(()),
        }
    }

    pub fn text(&mut self, text: &str) -> Id {
        self.add(Rule::Text(text.to_owned()))
    }

    pub fn sequence(&mut self, parts: &[Id]) -> Id {
        match parts {
            [] => self.text(""),
            [only] => *only,
            _ => self.add(Rule::Sequence(parts.to_vec())),
        }
    }

    pub fn either(&mut self, options: &[Id]) -> Id {
        match options {
            [only] => *only,
            _ => self.add(Rule::Either(options.to_vec())),
        }
    }

    /// A rule that gets its options later, from [`Self::allow`].
    pub fn open(&mut self) -> Id {
        self.either(&[])
    }

    pub fn allow(&mut self, open: Id, parts: &[Id]) {
        let option = self.sequence(parts);
        if let Rule::Either(options) = &mut self.all[open] {
            options.push(option);
        }
    }

    pub fn optional(&mut self, item: Id) -> Id {
        self.add(Rule::Repeat(item, 0, Some(1)))
    }

    pub fn many(&mut self, item: Id) -> Id {
        self.add(Rule::Repeat(item, 0, None))
    }

    pub fn repeat(&mut self, item: Id, min: u64, max: Option<u64>) -> Result<Id, String> {
        self.check_size()?;
        match max.unwrap_or(min) {
            most if most < min => {
                return Err(format!(
                    "it needs at least {min} and at most {most} repetitions"
                ));
            }
            ..=STEP => return Ok(self.add(Rule::Repeat(item, min, max))),
            _ => {}
        }
        let step = self.add(Rule::Repeat(item, STEP, Some(STEP)));
        let rest = self.repeat(item, min.saturating_sub(STEP), max.map(|max| max - STEP))?;
        let mut options = vec![self.sequence(&[step, rest])];
        if min < STEP {
            options.push(self.add(Rule::Repeat(item, min, Some(STEP - 1))));
        }
        Ok(self.either(&options))
    }

    /// Text that ends with its first `marker` if it is `closed`, and otherwise text without one. There
    /// is a rule for each number of the marker's characters that the text so far ends with.
    pub fn until(&mut self, marker: &str, closed: bool) -> Result<Id, String> {
        self.check_size()?;
        if marker.len() > MARKER_BYTES {
            return Err(format!(
                "text may end with a marker of at most {MARKER_BYTES} bytes"
            ));
        }
        let marker: Vec<char> = marker.chars().collect();
        let letters: BTreeSet<char> = marker.iter().copied().collect();
        let mut states: Vec<Id> = marker.iter().map(|_| self.open()).collect();
        states.push(self.text(""));
        for matched in 0..marker.len() {
            let mut advancing = Vec::new();
            for letter in &letters {
                let seen = [&marker[..matched], &[*letter]].concat();
                let Some(next) = (1..=seen.len()).rfind(|n| seen.ends_with(&marker[..*n])) else {
                    continue;
                };
                advancing.push(*letter);
                if closed || next < marker.len() {
                    let letter = self.text(&letter.to_string());
                    self.allow(states[matched], &[letter, states[next]]);
                }
            }
            let other = self.add(Rule::Class(all_but(advancing)));
            self.allow(states[matched], &[other, states[0]]);
            if !closed {
                self.allow(states[matched], &[]);
            }
        }
        Ok(states[0])
    }

    pub fn write(&self, root: Id) -> Result<String, String> {
        self.check_size()?;
        let names = |ids: &[Id]| ids.iter().map(|id| format!("r{id}")).collect::<Vec<_>>();
        let range = |range: &ClassUnicodeRange| {
            format!("{}-{}", escape(range.start()), escape(range.end()))
        };
        let mut known = vec![None; self.all.len()];
        let mut gbnf = format!("root ::= r{root}\n");
        for (id, rule) in self.all.iter().enumerate() {
            self.may_be_empty(id, 0, &mut known)?;
            let body = match rule {
                Rule::Text(text) => format!("\"{}\"", text.chars().map(escape).collect::<String>()),
                Rule::Class(class) => format!("[{}]", class.iter().map(range).collect::<String>()),
                Rule::Sequence(parts) => names(parts).join(" "),
                Rule::Either(options) => names(options).join(" | "),
                Rule::Repeat(item, min, None) => format!("r{item}{{{min},}}"),
                Rule::Repeat(item, min, Some(max)) => format!("r{item}{{{min},{max}}}"),
            };
            if body.is_empty() || body == "[]" {
                return Err("a part of it allows no text".to_owned());
            }
            if matches!(rule, Rule::Text(text) if text.contains('\0')) || body == r"[\u0000-\u0000]"
            {
                return Err("llama.cpp cannot write the character U+0000".to_owned());
            }
            gbnf += &format!("r{id} ::= {body}\n");
        }
        Ok(gbnf)
    }

    /// Fails if a rule can reach itself without reading anything, which llama.cpp cannot follow.
    fn may_be_empty(&self, id: Id, depth: u32, known: &mut [Option<bool>]) -> Result<bool, String> {
        if let Some(is_empty) = known[id] {
            return Ok(is_empty);
        }
        if depth > CHAIN {
            return Err(
                "llama.cpp cannot enforce left recursion; write it as a repetition".to_owned(),
            );
        }
        let mut inner = |id: &Id| self.may_be_empty(*id, depth + 1, known);
        let is_empty = match &self.all[id] {
            Rule::Text(text) => text.is_empty(),
            Rule::Class(_) => false,
            Rule::Sequence(parts) => parts
                .iter()
                .map(inner)
                .find(|part| *part != Ok(true))
                .unwrap_or(Ok(true))?,
            Rule::Either(options) => options
                .iter()
                .try_fold(false, |any, id| inner(id).map(|one| any || one))?,
            Rule::Repeat(item, _, None) if inner(item)? => {
                return Err(
                    "llama.cpp cannot enforce an endless repetition of what may be empty"
                        .to_owned(),
                );
            }
            Rule::Repeat(item, min, _) => inner(item)? || *min == 0,
        };
        known[id] = Some(is_empty);
        Ok(is_empty)
    }
}

/// The class of all other characters.
pub fn all_but(characters: impl IntoIterator<Item = char>) -> ClassUnicode {
    let mut class = ClassUnicode::new(characters.into_iter().map(|c| ClassUnicodeRange::new(c, c)));
    class.negate();
    class
}

/// Never `\x`: xgrammar would read the digits and letters after it as a part of the number.
fn escape(c: char) -> String {
    match c {
        _ if c.is_ascii_alphanumeric() => c.to_string(),
        _ if c.is_ascii() => format!("\\u{:04X}", u32::from(c)),
        _ => format!("\\U{:08X}", u32::from(c)),
    }
}
