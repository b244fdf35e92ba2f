//! Reads a word list. `docs/filter.md` describes the format:
//!
//! ```text
//! [projects] block
//! nightingale
//! [advice] refuse input "Please ask your adviser."
//! 内幕消息
//! [personal] mask id-number bank-card
//! [allow]
//! Florence Nightingale
//! ```
//!
//! Numbers are named in the heading, because versions that do not know them refuse such a heading. Any
//! line below it would be a term to them.

use std::collections::{HashMap, HashSet};

use super::numbers::{NumberKind, Rule, addresses};
use super::terms::{Term, Terms};
use super::{Category, Side, Verdict, fold};

/// The size of a list: about 40,000 terms. It must fit into one audit record.
pub const LIST_BYTES: usize = 512 << 10;
/// The letters of a term. This also limits how many a stream holds back.
const TERM_LETTERS: usize = 100;
/// Categories, and the bytes of a name. Both limit the size of a request's record.
const CATEGORIES: usize = 32;
const NAME_BYTES: usize = 32;
/// Mistakes that are described; others are only counted.
const SHOWN: usize = 10;

/// The section of phrases in which terms do not count.
const ALLOW: &str = "allow";
const REPLY: &str = "Sorry, I can't help with that.";

/// A list that is ready for searching.
pub struct List {
    categories: Vec<Category>,
    count: usize,
    /// The mail addresses in allowed phrases.
    addresses: HashSet<String>,
    input: Option<Wanted>,
    output: Option<Wanted>,
}

/// What a list looks for on one side.
pub(super) struct Wanted {
    pub terms: Option<Terms>,
    pub numbers: Vec<Rule>,
}

/// Everything that is wrong with a list, by line.
#[derive(Debug, thiserror::Error)]
#[error("{}", describe(.0))]
pub struct Mistakes(Vec<String>);

/// A list while it is read.
#[derive(Default)]
struct Draft {
    categories: Vec<Category>,
    section: Section,
    addresses: HashSet<String>,
    /// With the numbers of their lines.
    terms: Vec<(usize, Term)>,
}

#[derive(Default, Clone, Copy)]
enum Section {
    #[default]
    Missing,
    /// Its heading has a mistake, which is reported once.
    Broken,
    Allow,
    Category(usize),
}

impl List {
    pub fn parse(text: &str) -> Result<Self, Mistakes> {
        Self::parse_numbered(text, &[])
    }

    /// Reads a list that was rewritten. Mistakes name the line of the original, from `origins`.
    pub fn parse_numbered(text: &str, origins: &[usize]) -> Result<Self, Mistakes> {
        Self::check_size(text)?;
        let (mut draft, mut mistakes) = (Draft::default(), Vec::new());
        for (number, line) in (1_usize..).zip(text.trim_start_matches('\u{feff}').lines()) {
            let number = origins.get(number - 1).copied().unwrap_or(number);
            if let Err(mistake) = draft.read(number, line.trim()) {
                mistakes.push(format!("line {number}: {mistake}"));
            }
        }
        mistakes.extend(draft.swallowed());

        let terms = draft.terms.iter().filter(|(_, term)| term.rule.is_some());
        let count = terms.count();
        if count == 0 && !Self::names_numbers(text) && mistakes.is_empty() {
            mistakes.push("the list has no terms".to_owned());
        }
        if !mistakes.is_empty() {
            return Err(Mistakes(mistakes));
        }
        Ok(Self {
            input: draft.wanted(Side::Input),
            output: draft.wanted(Side::Output),
            categories: draft.categories,
            count,
            addresses: draft.addresses,
        })
    }

    pub fn check_size(text: &str) -> Result<(), Mistakes> {
        if text.len() > LIST_BYTES {
            let limit = LIST_BYTES >> 10;
            return Err(Mistakes(vec![format!("a list is limited to {limit} KiB")]));
        }
        Ok(())
    }

    /// Whether the text of a list asks for personal numbers. Only its headings are read.
    pub fn names_numbers(text: &str) -> bool {
        headings(text).any(|category| !category.numbers.is_empty())
    }

    /// Whether a heading in the text of a list has this verdict.
    pub fn names_verdict(text: &str, verdict: Verdict) -> bool {
        headings(text).any(|category| category.verdict == verdict)
    }

    pub fn pseudonymizes(&self) -> bool {
        self.categories
            .iter()
            .any(|category| category.verdict == Verdict::Pseudonymize)
    }

    /// The names of the personal numbers that it looks for.
    pub fn numbers(&self) -> Vec<&'static str> {
        let is_named =
            |kind: &NumberKind| self.categories.iter().any(|one| one.numbers.contains(kind));
        NumberKind::ALL
            .into_iter()
            .filter(is_named)
            .map(NumberKind::as_str)
            .collect()
    }

    /// The same list with only its terms, to measure what numbers cost.
    pub fn without_numbers(mut self) -> Self {
        for wanted in self.input.iter_mut().chain(&mut self.output) {
            wanted.numbers.clear();
        }
        for category in &mut self.categories {
            category.numbers.clear();
        }
        self
    }

    pub fn categories(&self) -> &[Category] {
        &self.categories
    }

    /// The number of terms, without allowed phrases.
    pub fn count(&self) -> usize {
        self.count
    }

    pub fn applies_to(&self, side: Side) -> bool {
        self.wanted(side).is_some()
    }

    pub(super) fn allows_address(&self, address: &str) -> bool {
        self.addresses.contains(address)
    }

    pub(super) fn wanted(&self, side: Side) -> Option<&Wanted> {
        match side {
            Side::Input => self.input.as_ref(),
            Side::Output => self.output.as_ref(),
        }
    }
}

impl Draft {
    fn read(&mut self, number: usize, line: &str) -> Result<(), String> {
        if let Some(c) = line.chars().find(|c| c.is_control() && *c != '\t') {
            return Err(format!("remove the control character {c:?}"));
        }
        if line.is_empty() || line.starts_with('#') {
            return Ok(());
        }
        if let Some(heading) = line.strip_prefix('[') {
            self.section = Section::Broken;
            self.section = self.heading(heading)?;
            return Ok(());
        }

        let rule = match self.section {
            Section::Missing => {
                self.section = Section::Broken;
                return Err("terms need a heading, such as `[secrets] block`".to_owned());
            }
            Section::Broken => return Ok(()),
            Section::Allow => {
                self.addresses.extend(addresses(line));
                None
            }
            Section::Category(category) => Some((self.categories[category].verdict, category)),
        };
        let letters = fold::letters(line);
        if letters.is_empty() {
            return Err("a term needs a letter or a digit; symbols are ignored".to_owned());
        }
        if letters.len() > TERM_LETTERS {
            return Err(format!(
                "a term is limited to {TERM_LETTERS} letters; put each on its own line"
            ));
        }
        self.terms.push((number, Term { letters, rule }));
        Ok(())
    }

    /// Reads a heading without its first bracket.
    fn heading(&mut self, heading: &str) -> Result<Section, String> {
        let (name, rest) = heading.split_once(']').ok_or_else(usage)?;
        let (name, rest) = (name.trim(), rest.trim());
        if rest.starts_with(['{', '+', '*', '[', '\\']) {
            return Err(format!(
                "this looks like a regular expression, which a list cannot have; {}",
                usage()
            ));
        }
        if name == ALLOW {
            return match rest {
                "" => Ok(Section::Allow),
                _ => Err("`[allow]` has no verdict".to_owned()),
            };
        }
        let is_plain = name
            .chars()
            .all(|c| c.is_alphanumeric() || "-_".contains(c));
        if name.is_empty() || name.len() > NAME_BYTES || !is_plain {
            return Err(format!(
                "a name has up to {NAME_BYTES} bytes of letters, digits, `-` and `_`"
            ));
        }
        if self.categories.len() == CATEGORIES {
            return Err(format!("a list is limited to {CATEGORIES} categories"));
        }
        if self.categories.iter().any(|other| other.name == name) {
            return Err(format!("there is already a category `{name}`"));
        }
        self.categories.push(category(name, rest)?);
        Ok(Section::Category(self.categories.len() - 1))
    }

    /// Describes the terms that could never be found, because they are also allowed.
    fn swallowed(&self) -> Vec<String> {
        let (allowed, terms): (Vec<_>, Vec<_>) =
            self.terms.iter().partition(|(_, term)| term.rule.is_none());
        let allowed: HashMap<_, _> = allowed
            .into_iter()
            .map(|(line, phrase)| (&phrase.letters, line))
            .collect();
        let mistake = |(line, term): &(usize, Term)| {
            let other = allowed.get(&term.letters)?;
            Some(format!(
                "line {line}: this term is allowed in line {other}, so it would never be found; remove one of them"
            ))
        };
        terms.into_iter().filter_map(mistake).collect()
    }

    fn wanted(&self, side: Side) -> Option<Wanted> {
        let applies = |place: usize| self.categories[place].side.is_none_or(|only| only == side);
        let mut terms: Vec<_> = self.terms.iter().map(|(_, term)| term.clone()).collect();
        terms.retain(|term| term.rule.is_none_or(|(_, place)| applies(place)));

        let mut numbers = Vec::new();
        for (place, category) in self.categories.iter().enumerate() {
            if applies(place) {
                let rule = (category.verdict, place);
                numbers.extend(category.numbers.iter().map(|kind| (*kind, rule)));
            }
        }
        let has_terms = terms.iter().any(|term| term.rule.is_some());
        (has_terms || !numbers.is_empty()).then(|| Wanted {
            terms: Terms::new(terms),
            numbers,
        })
    }
}

/// The categories in the text of a list, without reading its terms.
fn headings(text: &str) -> impl Iterator<Item = Category> {
    let lines = text.trim_start_matches('\u{feff}').lines();
    lines
        .filter_map(|line| line.trim().strip_prefix('[')?.split_once(']'))
        .filter_map(|(name, rest)| category(name, rest).ok())
}

/// Reads what follows the name of a category.
fn category(name: &str, rest: &str) -> Result<Category, String> {
    let (words, reply) = match rest.split_once('"') {
        Some((words, reply)) => {
            let reply = reply.strip_suffix('"').filter(|reply| !reply.is_empty());
            (words, Some(reply.ok_or("put the reply between two `\"`")?))
        }
        None => (rest, None),
    };
    let words: Vec<_> = words.split_whitespace().collect();
    let (verdict, side, kinds) = match &words[..] {
        [verdict, "input", kinds @ ..] | [verdict, kinds @ .., "input"] => {
            (*verdict, Some(Side::Input), kinds)
        }
        [verdict, "output", kinds @ ..] | [verdict, kinds @ .., "output"] => {
            (*verdict, Some(Side::Output), kinds)
        }
        [verdict, kinds @ ..] => (*verdict, None, kinds),
        [] => return Err(usage()),
    };
    let verdict = Verdict::ALL
        .into_iter()
        .find(|known| known.as_str() == verdict)
        .ok_or_else(|| {
            format!(
                "`{verdict:.40}` is not a verdict; use block, refuse, mask, pseudonymize or flag"
            )
        })?;
    if reply.is_some() && verdict != Verdict::Refuse {
        return Err("only `refuse` has a reply".to_owned());
    }
    let side = match (verdict, side) {
        (Verdict::Pseudonymize, Some(Side::Output)) => {
            return Err("`pseudonymize` applies only to prompts; remove `output`".to_owned());
        }
        (Verdict::Pseudonymize, _) => Some(Side::Input),
        _ => side,
    };
    Ok(Category {
        name: name.to_owned(),
        verdict,
        side,
        reply: reply.unwrap_or(REPLY).to_owned(),
        numbers: numbers(kinds).ok_or_else(usage)?,
    })
}

/// Reads the kinds of numbers in a heading, which may have commas between them.
fn numbers(words: &[&str]) -> Option<Vec<NumberKind>> {
    let kind = |name: &str| {
        NumberKind::ALL
            .into_iter()
            .find(|kind| kind.as_str().eq_ignore_ascii_case(name))
    };
    let names = words
        .iter()
        .flat_map(|word| word.split_terminator([',', '，', '、']));
    names.map(kind).collect()
}

fn usage() -> String {
    let kinds = NumberKind::ALL.map(NumberKind::as_str).join(" ");
    format!(
        "write `[NAME] VERDICT`, optionally followed by `input` or `output`, and by any of `{kinds}`"
    )
}

fn describe(mistakes: &[String]) -> String {
    let shown = mistakes[..mistakes.len().min(SHOWN)].join("\n");
    match mistakes.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown}\nand {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mistake_is_reported_with_its_line() {
        let long = format!("[a] flag\n{}", "x,".repeat(101));
        let many: String = (0..33).map(|i| format!("[c{i}] flag\nx\n")).collect();
        for (list, expected) in [
            ("", "the list has no terms"),
            ("[allow]\nx", "the list has no terms"),
            ("# note\nx\ny", "line 2: terms need a heading"),
            ("[a] drop\nx", "line 1: `drop` is not a verdict"),
            (
                "[a] pseudonymize output\nx",
                "line 1: `pseudonymize` applies",
            ),
            ("[a]\nx", "line 1: write `[NAME] VERDICT`"),
            ("[a] flag both\nx", "line 1: write `[NAME] VERDICT`"),
            ("[a] flag passport", "line 1: write `[NAME] VERDICT`"),
            ("[a] flag ,\nx", "line 1: write `[NAME] VERDICT`"),
            ("[a] flag\n[0-9]{11}", "line 2: this looks like a regular"),
            ("[a b] flag\nx", "line 1: a name has"),
            ("[a] mask \"No.\"\nx", "line 1: only `refuse`"),
            ("[a] refuse \"No.\nx", "line 1: put the reply"),
            ("[a] flag\n[a] mask\nx", "line 2: there is already"),
            ("[a] flag\nx\n\u{200b}?!", "line 3: a term needs a letter"),
            ("[a] flag\nx\ry", "line 2: remove the control character"),
            (
                "[a] flag\nx y\n[allow]\nＸＹ",
                "line 2: this term is allowed in line 4",
            ),
            (&long, "line 2: a term is limited"),
            (&many, "line 65: a list is limited to 32"),
            (&"x".repeat(LIST_BYTES + 1), "a list is limited to 512 KiB"),
        ] {
            let Err(Mistakes(found)) = List::parse(list) else {
                panic!("{list:?} is accepted");
            };
            assert!(
                found.len() == 1 && found[0].starts_with(expected),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_file_from_windows_with_blank_and_repeated_lines_is_read() {
        let list = List::parse("\u{feff}[机密] block output\r\n\r\n夜莺\r\n夜鶯\r\n").unwrap();
        assert!(list.applies_to(Side::Output) && !list.applies_to(Side::Input));
        assert_eq!(list.categories()[0].name, "机密");
    }
}
