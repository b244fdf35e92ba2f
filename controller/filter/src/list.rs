//! Parses a word list. `docs/filter.md` describes the format:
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

use super::numbers::{PiiKind, PiiRule, find_email_addresses};
use super::terms::{CategoryRule, TermMatcher, WordListTerm};
use super::{FilterDirection, FilterVerdict, WordListCategory, fold};

/// The largest word list: about 40,000 terms. It must fit into one audit record.
pub const MAX_WORD_LIST_BYTES: usize = 512 << 10;
/// The most letters of a term. This also limits how many a stream holds back.
const MAX_TERM_LETTERS: usize = 100;
/// The most categories, and the longest name of one. Both limit the size of a request's record.
const MAX_CATEGORIES: usize = 32;
const MAX_CATEGORY_NAME_BYTES: usize = 32;
/// The most errors that are described; others are only counted.
const MAX_REPORTED_WORD_LIST_ERRORS: usize = 10;

/// The section of phrases in which terms do not count.
const ALLOW_SECTION_NAME: &str = "allow";
/// The category that [`WordList::parse_for_provider`] adds. No list can have this name.
pub const PROVIDER_CATEGORY_NAME: &str = "provider:numbers";
const DEFAULT_REFUSAL_REPLY: &str = "Sorry, I can't help with that.";

/// A parsed word list that is ready for searching.
pub struct WordList {
    categories: Vec<WordListCategory>,
    term_count: usize,
    /// The mail addresses in allowed phrases.
    allowed_addresses: HashSet<String>,
    input: Option<DirectionRules>,
    output: Option<DirectionRules>,
}

/// The terms and personal numbers that a word list looks for in one direction.
pub(super) struct DirectionRules {
    pub terms: Option<TermMatcher>,
    pub pii_rules: Vec<PiiRule>,
}

/// Everything that is wrong with a word list, by line.
#[derive(Debug, thiserror::Error)]
#[error("{}", format_errors(.0))]
pub struct WordListErrors(Vec<String>);

/// A word list while it is parsed.
#[derive(Default)]
struct WordListBuilder {
    categories: Vec<WordListCategory>,
    section: CurrentWordListSection,
    allowed_addresses: HashSet<String>,
    terms: Vec<ParsedTerm>,
}

struct ParsedTerm {
    line_number: usize,
    term: WordListTerm,
}

#[derive(Default, Clone, Copy)]
enum CurrentWordListSection {
    #[default]
    Missing,
    /// The section's heading has an error, which is reported once.
    Invalid,
    Allow,
    Category(usize),
}

impl WordList {
    pub fn parse(text: &str) -> Result<Self, WordListErrors> {
        Self::parse_with_line_numbers(text, &[])
    }

    /// Parses a list that was rewritten. Errors name the line of the original, from `original_lines`.
    pub fn parse_with_line_numbers(
        text: &str,
        original_lines: &[usize],
    ) -> Result<Self, WordListErrors> {
        Ok(WordListBuilder::parse(text, original_lines)?.build())
    }

    /// Parses a project's list, if it has one, and adds a last category that pseudonymizes the kinds of personal numbers
    /// which it would let through to a provider.
    pub fn parse_for_provider(text: Option<&str>) -> Result<Self, WordListErrors> {
        let builder = text.map(|text| WordListBuilder::parse(text, &[]));
        let mut builder = builder.transpose()?.unwrap_or_default();
        let is_hidden = |kind: &PiiKind| {
            builder.categories.iter().any(|category| {
                category.pii_kinds.contains(kind)
                    && category.verdict != FilterVerdict::Flag
                    && category.direction != Some(FilterDirection::Output)
            })
        };
        let pii_kinds = Vec::from_iter(PiiKind::ALL.into_iter().filter(|kind| !is_hidden(kind)));
        if !pii_kinds.is_empty() {
            builder.categories.push(WordListCategory {
                name: PROVIDER_CATEGORY_NAME.to_owned(),
                verdict: FilterVerdict::Pseudonymize,
                direction: Some(FilterDirection::Input),
                reply: String::new(),
                pii_kinds,
            });
        }
        Ok(builder.build())
    }

    pub fn check_size(text: &str) -> Result<(), WordListErrors> {
        if text.len() > MAX_WORD_LIST_BYTES {
            let limit = MAX_WORD_LIST_BYTES >> 10;
            return Err(WordListErrors(vec![format!(
                "a list is limited to {limit} KiB"
            )]));
        }
        Ok(())
    }

    /// Whether the text of a list names personal numbers. Only its headings are read.
    pub fn mentions_pii(text: &str) -> bool {
        heading_categories(text).any(|category| !category.pii_kinds.is_empty())
    }

    pub fn pseudonymizes(&self) -> bool {
        self.categories
            .iter()
            .any(|category| category.verdict == FilterVerdict::Pseudonymize)
    }

    /// The names of the kinds of personal numbers that the list looks for.
    pub fn pii_kind_names(&self) -> Vec<&'static str> {
        let is_named = |kind: &PiiKind| {
            self.categories
                .iter()
                .any(|category| category.pii_kinds.contains(kind))
        };
        PiiKind::ALL
            .into_iter()
            .filter(is_named)
            .map(PiiKind::as_str)
            .collect()
    }

    /// The same list with only its terms, to measure what numbers cost.
    pub fn without_pii(mut self) -> Self {
        for rules in self.input.iter_mut().chain(&mut self.output) {
            rules.pii_rules.clear();
        }
        for category in &mut self.categories {
            category.pii_kinds.clear();
        }
        self
    }

    pub fn categories(&self) -> &[WordListCategory] {
        &self.categories
    }

    /// The number of terms, without allowed phrases.
    pub fn term_count(&self) -> usize {
        self.term_count
    }

    pub fn applies_to(&self, direction: FilterDirection) -> bool {
        self.rules_for(direction).is_some()
    }

    pub(super) fn allows_address(&self, address: &str) -> bool {
        self.allowed_addresses.contains(address)
    }

    pub(super) fn rules_for(&self, direction: FilterDirection) -> Option<&DirectionRules> {
        match direction {
            FilterDirection::Input => self.input.as_ref(),
            FilterDirection::Output => self.output.as_ref(),
        }
    }
}

impl WordListBuilder {
    fn parse(text: &str, original_lines: &[usize]) -> Result<Self, WordListErrors> {
        WordList::check_size(text)?;
        let mut builder = Self::default();
        let mut errors = Vec::new();
        for (line_number, line) in (1_usize..).zip(text.trim_start_matches('\u{feff}').lines()) {
            let line_number = original_lines
                .get(line_number - 1)
                .copied()
                .unwrap_or(line_number);
            if let Err(error) = builder.parse_line(line_number, line.trim()) {
                errors.push(format!("line {line_number}: {error}"));
            }
        }
        errors.extend(builder.shadowed_term_errors());

        if builder.term_count() == 0 && !WordList::mentions_pii(text) && errors.is_empty() {
            errors.push("the list has no terms".to_owned());
        }
        if errors.is_empty() {
            Ok(builder)
        } else {
            Err(WordListErrors(errors))
        }
    }

    fn build(self) -> WordList {
        WordList {
            input: self.build_rules(FilterDirection::Input),
            output: self.build_rules(FilterDirection::Output),
            term_count: self.term_count(),
            categories: self.categories,
            allowed_addresses: self.allowed_addresses,
        }
    }

    fn term_count(&self) -> usize {
        let terms = self.terms.iter();
        terms.filter(|parsed| parsed.term.rule.is_some()).count()
    }

    fn parse_line(&mut self, line_number: usize, line: &str) -> Result<(), String> {
        if let Some(c) = line.chars().find(|c| c.is_control() && *c != '\t') {
            return Err(format!("remove the control character {c:?}"));
        }
        if line.is_empty() || line.starts_with('#') {
            return Ok(());
        }
        if let Some(heading) = line.strip_prefix('[') {
            self.section = CurrentWordListSection::Invalid;
            self.section = self.parse_heading(heading)?;
            return Ok(());
        }

        let rule = match self.section {
            CurrentWordListSection::Missing => {
                self.section = CurrentWordListSection::Invalid;
                return Err("terms need a heading, such as `[secrets] block`".to_owned());
            }
            CurrentWordListSection::Invalid => return Ok(()),
            CurrentWordListSection::Allow => {
                self.allowed_addresses.extend(find_email_addresses(line));
                None
            }
            CurrentWordListSection::Category(category) => Some(CategoryRule {
                verdict: self.categories[category].verdict,
                category,
            }),
        };
        let letters = fold::folded_letters(line);
        if letters.is_empty() {
            return Err("a term needs a letter or a digit; symbols are ignored".to_owned());
        }
        if letters.len() > MAX_TERM_LETTERS {
            return Err(format!(
                "a term is limited to {MAX_TERM_LETTERS} letters; put each on its own line"
            ));
        }
        self.terms.push(ParsedTerm {
            line_number,
            term: WordListTerm { letters, rule },
        });
        Ok(())
    }

    /// Parses a heading without its first bracket.
    fn parse_heading(&mut self, heading: &str) -> Result<CurrentWordListSection, String> {
        let (name, rest) = heading.split_once(']').ok_or_else(heading_usage)?;
        let name = name.trim();
        let rest = rest.trim();
        if rest.starts_with(['{', '+', '*', '[', '\\']) {
            return Err(format!(
                "this looks like a regular expression, which a list cannot have; {}",
                heading_usage()
            ));
        }
        if name == ALLOW_SECTION_NAME {
            return match rest {
                "" => Ok(CurrentWordListSection::Allow),
                _ => Err("`[allow]` has no verdict".to_owned()),
            };
        }
        let is_plain = name
            .chars()
            .all(|c| c.is_alphanumeric() || "-_".contains(c));
        if name.is_empty() || name.len() > MAX_CATEGORY_NAME_BYTES || !is_plain {
            return Err(format!(
                "a name has up to {MAX_CATEGORY_NAME_BYTES} bytes of letters, digits, `-` and `_`"
            ));
        }
        if self.categories.len() == MAX_CATEGORIES {
            return Err(format!("a list is limited to {MAX_CATEGORIES} categories"));
        }
        if self.categories.iter().any(|other| other.name == name) {
            return Err(format!("there is already a category `{name}`"));
        }
        self.categories.push(parse_category(name, rest)?);
        Ok(CurrentWordListSection::Category(self.categories.len() - 1))
    }

    /// Describes the terms that could never be found, because they are also allowed.
    fn shadowed_term_errors(&self) -> Vec<String> {
        let (allowed, terms): (Vec<_>, Vec<_>) = self
            .terms
            .iter()
            .partition(|parsed| parsed.term.rule.is_none());
        let allowed: HashMap<_, _> = allowed
            .into_iter()
            .map(|phrase| (&phrase.term.letters, phrase.line_number))
            .collect();
        let error = |ParsedTerm { line_number, term }: &ParsedTerm| {
            let other = allowed.get(&term.letters)?;
            Some(format!(
                "line {line_number}: this term is allowed in line {other}, so it would never be found; remove one of them"
            ))
        };
        terms.into_iter().filter_map(error).collect()
    }

    fn build_rules(&self, direction: FilterDirection) -> Option<DirectionRules> {
        let applies = |index: usize| {
            self.categories[index]
                .direction
                .is_none_or(|only| only == direction)
        };
        let mut terms: Vec<_> = self
            .terms
            .iter()
            .map(|parsed| parsed.term.clone())
            .collect();
        terms.retain(|term| term.rule.is_none_or(|rule| applies(rule.category)));

        let mut pii_rules = Vec::new();
        for (index, category) in self.categories.iter().enumerate() {
            if applies(index) {
                let rule = CategoryRule {
                    verdict: category.verdict,
                    category: index,
                };
                pii_rules.extend(
                    category
                        .pii_kinds
                        .iter()
                        .map(|&kind| PiiRule { kind, rule }),
                );
            }
        }
        let has_terms = terms.iter().any(|term| term.rule.is_some());
        (has_terms || !pii_rules.is_empty()).then(|| DirectionRules {
            terms: TermMatcher::new(terms),
            pii_rules,
        })
    }
}

/// The categories in the text of a list, without reading its terms.
fn heading_categories(text: &str) -> impl Iterator<Item = WordListCategory> {
    let lines = text.trim_start_matches('\u{feff}').lines();
    lines
        .filter_map(|line| line.trim().strip_prefix('[')?.split_once(']'))
        .filter_map(|(name, rest)| parse_category(name, rest).ok())
}

/// Parses what follows the name of a category.
fn parse_category(name: &str, rest: &str) -> Result<WordListCategory, String> {
    let (words, reply) = match rest.split_once('"') {
        Some((words, reply)) => {
            let reply = reply.strip_suffix('"').filter(|reply| !reply.is_empty());
            (words, Some(reply.ok_or("put the reply between two `\"`")?))
        }
        None => (rest, None),
    };
    let words: Vec<_> = words.split_whitespace().collect();
    let (verdict, direction, kinds) = match &words[..] {
        [verdict, "input", kinds @ ..] | [verdict, kinds @ .., "input"] => {
            (*verdict, Some(FilterDirection::Input), kinds)
        }
        [verdict, "output", kinds @ ..] | [verdict, kinds @ .., "output"] => {
            (*verdict, Some(FilterDirection::Output), kinds)
        }
        [verdict, kinds @ ..] => (*verdict, None, kinds),
        [] => return Err(heading_usage()),
    };
    let verdict = FilterVerdict::ALL
        .into_iter()
        .find(|known| known.as_str() == verdict)
        .ok_or_else(|| {
            format!(
                "`{verdict:.40}` is not a verdict; use block, refuse, mask, pseudonymize or flag"
            )
        })?;
    if reply.is_some() && verdict != FilterVerdict::Refuse {
        return Err("only `refuse` has a reply".to_owned());
    }
    let direction = match (verdict, direction) {
        (FilterVerdict::Pseudonymize, Some(FilterDirection::Output)) => {
            return Err("`pseudonymize` applies only to prompts; remove `output`".to_owned());
        }
        (FilterVerdict::Pseudonymize, _) => Some(FilterDirection::Input),
        _ => direction,
    };
    Ok(WordListCategory {
        name: name.to_owned(),
        verdict,
        direction,
        reply: reply.unwrap_or(DEFAULT_REFUSAL_REPLY).to_owned(),
        pii_kinds: parse_pii_kinds(kinds).ok_or_else(heading_usage)?,
    })
}

/// Parses the kinds of personal numbers in a heading, which may have commas between them.
fn parse_pii_kinds(words: &[&str]) -> Option<Vec<PiiKind>> {
    let kind = |name: &str| {
        PiiKind::ALL
            .into_iter()
            .find(|kind| kind.as_str().eq_ignore_ascii_case(name))
    };
    let names = words
        .iter()
        .flat_map(|word| word.split_terminator([',', '，', '、']));
    names.map(kind).collect()
}

fn heading_usage() -> String {
    let kinds = PiiKind::ALL.map(PiiKind::as_str).join(" ");
    format!(
        "write `[NAME] VERDICT`, optionally followed by `input` or `output`, and by any of `{kinds}`"
    )
}

fn format_errors(errors: &[String]) -> String {
    let shown = errors[..errors.len().min(MAX_REPORTED_WORD_LIST_ERRORS)].join("\n");
    match errors.len().saturating_sub(MAX_REPORTED_WORD_LIST_ERRORS) {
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
            (
                &"x".repeat(MAX_WORD_LIST_BYTES + 1),
                "a list is limited to 512 KiB",
            ),
        ] {
            let Err(WordListErrors(found)) = WordList::parse(list) else {
                panic!("{list:?} is accepted");
            };
            assert!(
                found.len() == 1 && found[0].starts_with(expected),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_provider_gets_placeholders_for_the_numbers_that_a_list_lets_through() {
        let added = |text| {
            let list = WordList::parse_for_provider(text).unwrap();
            let last = list.categories().last().unwrap();
            (last.name == PROVIDER_CATEGORY_NAME).then_some(last.pii_kinds.len())
        };
        assert_eq!(added(None), Some(4));
        assert_eq!(added(Some("[a] block\nx")), Some(4));
        assert_eq!(
            added(Some("[a] flag bank-card\n[b] mask output id-number")),
            Some(4)
        );
        assert_eq!(
            added(Some("[a] block bank-card\n[b] mask id-number")),
            Some(2)
        );
        let all = "[a] mask id-number bank-card mobile-number email-address";
        assert_eq!(added(Some(all)), None);
    }

    #[test]
    fn a_file_from_windows_with_blank_and_repeated_lines_is_read() {
        let list = WordList::parse("\u{feff}[机密] block output\r\n\r\n夜莺\r\n夜鶯\r\n").unwrap();
        assert!(
            list.applies_to(FilterDirection::Output) && !list.applies_to(FilterDirection::Input)
        );
        assert_eq!(list.categories()[0].name, "机密");
    }
}
