//! Prevents text in messages from becoming the tokens that control a model.
//!
//! A user who writes `<|im_end|>` must not end their own message and speak as the system.
//! Therefore, before the template is rendered, the first character of each such marker is replaced
//! by a stand-in: a private-use character that occurs in no message. In the rendered text, only the
//! template's own markers are then complete. After these have become tokens, the stand-ins are
//! changed back and encoded as text. This works whatever the template does with a message: trim it,
//! cut it, or join it with the next one.
//!
//! Text that the template searches for in messages (`</think>`) stays visible, and so do added
//! tokens that are only text, and those that name the task of an OCR model.

use std::borrow::Cow;
use std::collections::HashSet;

use izar_common::chat::Token;
use tokenizers::{AddedToken, NormalizedString, Normalizer, OffsetType, PreTokenizer, Tokenizer};

use crate::deepseek::ocr;
use crate::{Bundle, Error};

/// The first private-use character of planes 15 and 16. Templates neither use nor strip these.
pub(super) const FIRST_STAND_IN: char = '\u{f0000}';
const LAST_STAND_IN: char = '\u{10fffd}';

/// The longest text, in bytes, that a template is expected to search for in messages.
const VISIBLE_LIMIT: usize = 100;

/// Characters inside the brackets of markers that hardly occur in ordinary text.
const BARS: [char; 2] = ['|', '｜'];

/// HTML elements. Some vocabularies (Gemma's) have them as single tokens, and users write them,
/// too. `s` is missing because it starts and ends texts in other vocabularies.
const HTML: &str = "a b blockquote br caption code div em h1 h2 h3 h4 h5 h6 hr i img li ol p \
    pre span strong sub sup table tbody td tfoot th tr u";

/// What to hide from a template, and what to leave visible.
#[derive(Debug)]
pub(super) struct Guard {
    /// The first characters of all markers.
    starts: Vec<char>,
    /// Markers that consist only of letters. A letter is replaced only where one of these occurs.
    words: Vec<String>,
    /// Texts that begin with such a character but are no markers. Sorted, and none is a prefix of
    /// another.
    visible: Vec<String>,
    /// The markers as tokens.
    tokens: HashSet<Token>,
}

impl Guard {
    pub(super) fn new(tokenizer: &Tokenizer, bundle: &Bundle) -> Self {
        let template = &bundle.templates().collect::<Vec<_>>().join("\n");
        let ends = [bundle.bos.as_deref(), bundle.eos_text.as_deref()];
        let (mut markers, mut texts, mut tokens) = (Vec::new(), Vec::new(), HashSet::new());
        for (id, token) in tokenizer.get_added_tokens_decoder() {
            if is_marker(&token, template, ends) && !ocr::is_task(bundle, &token.content) {
                tokens.insert(id);
                markers.push(token);
            } else {
                texts.push(token);
            }
        }
        let mut guard = Self::of(
            markers.iter().map(|t| &*t.content),
            texts.iter().map(|t| &*t.content),
            template,
        );
        if let Some(normalizer) = tokenizer
            .get_normalizer()
            .filter(|_| markers.iter().any(|t| t.normalized))
        {
            guard.add_variants(normalizer);
        }
        guard.tokens = tokens;
        guard
    }

    fn of<'a>(
        markers: impl Iterator<Item = &'a str>,
        texts: impl Iterator<Item = &'a str>,
        template: &'a str,
    ) -> Self {
        let markers: Vec<&str> = markers
            .filter_map(|marker| Some(&marker[start(marker)?..]))
            .collect();
        let mut starts: Vec<char> = markers
            .iter()
            .filter_map(|marker| marker.chars().next())
            .collect();
        starts.sort_unstable();
        starts.dedup();
        // The template's string literals, and some text between them, which does no harm.
        let strings = template
            .split(['\'', '"'])
            .map(|string| string.replace("\\n", "\n"));
        let mut visible: Vec<String> = texts
            .map(str::to_owned)
            .chain(strings)
            .flat_map(|text| {
                let from = |(at, _)| text[at..].to_owned();
                text.match_indices(&starts[..])
                    .map(from)
                    .collect::<Vec<_>>()
            })
            .filter(|text| text.len() <= VISIBLE_LIMIT)
            .filter(|text| {
                !markers
                    .iter()
                    .any(|marker| text.starts_with(marker) || marker.starts_with(&**text))
            })
            .collect();
        visible.sort_unstable();
        visible.dedup_by(|next, kept| next.starts_with(&**kept));
        let words = markers
            .iter()
            .filter(|marker| marker.starts_with(char::is_alphanumeric));
        Self {
            words: words.map(|word| (*word).to_owned()).collect(),
            starts,
            visible,
            tokens: HashSet::new(),
        }
    }

    /// Adds characters that the tokenizer normalizes to one of `starts`, such as full-width forms.
    fn add_variants(&mut self, normalizer: &impl Normalizer) {
        let letters = self.starts.clone();
        let reads_as_start = |c: &char| {
            let mut text = NormalizedString::from(c.to_string());
            normalizer.normalize(&mut text).is_ok() && text.get().contains(&letters[..])
        };
        let candidates = ('\u{2000}'..='\u{2bff}')
            .chain('\u{fe10}'..='\u{fe6f}')
            .chain('\u{ff00}'..='\u{ffef}');
        self.starts.extend(candidates.filter(reads_as_start));
    }

    /// Chooses stand-ins that occur in none of the texts, if there is anything to hide.
    pub(super) fn disguise<'a>(
        &self,
        texts: impl Iterator<Item = &'a str> + Clone,
    ) -> Result<Disguise<'_>, Error> {
        if !texts.clone().any(|text| text.contains(&self.starts[..])) {
            return Ok(Disguise {
                guard: self,
                stand_ins: Vec::new(),
            });
        }
        let stand_ins: Vec<char> = free_characters(texts).take(self.starts.len()).collect();
        if stand_ins.len() < self.starts.len() {
            return Err(exhausted());
        }
        Ok(Disguise {
            guard: self,
            stand_ins,
        })
    }

    /// Whether a token controls the model. No message of a chat contains one.
    pub(super) fn is_marker(&self, token: Token) -> bool {
        self.tokens.contains(&token)
    }

    /// Whether `text` begins with something that stays visible.
    fn is_visible(&self, text: &str) -> bool {
        if text.starts_with(char::is_alphanumeric) {
            return !self.words.iter().any(|word| text.starts_with(word));
        }
        let after = self
            .visible
            .partition_point(|visible| visible.as_str() <= text);
        after > 0 && text.starts_with(&self.visible[after - 1])
    }
}

/// The private-use characters that occur in none of the texts.
pub(super) fn free_characters<'a>(
    texts: impl Iterator<Item = &'a str>,
) -> impl Iterator<Item = char> {
    let taken: HashSet<char> = texts
        .flat_map(str::chars)
        .filter(|c| *c >= FIRST_STAND_IN)
        .collect();
    (FIRST_STAND_IN..=LAST_STAND_IN).filter(move |c| !taken.contains(c))
}

pub(super) fn exhausted() -> Error {
    Error::Encode("the messages use every private character".to_owned())
}

/// Whether an added token controls the model. All others are text that the vocabulary stores as one
/// token: runs of blanks, words, HTML. `<think>` counts as text: it ends nobody's turn, people
/// write about it, and templates search for it in earlier answers.
fn is_marker(token: &AddedToken, template: &str, ends: [Option<&str>; 2]) -> bool {
    let name = token.content.trim();
    let inner = name.trim_matches(['<', '>', '[', ']', '/']);
    let lower = inner.to_lowercase();
    let thinks = (lower.contains("think") || lower.contains("thought")) && !inner.contains(BARS);
    if name.is_empty() || thinks {
        return false;
    }
    if token.special || ends.contains(&Some(&token.content)) {
        return true;
    }
    // `<!--` and `</` are no markers, but some markers have an unusual end or none: `<｜/table>｜`,
    // `<dsml:`.
    let tag = name
        .strip_prefix('<')
        .map(|rest| rest.trim_start_matches('/'));
    let is_tag =
        tag.is_some_and(|tag| tag.starts_with(|c: char| c.is_alphanumeric() || BARS.contains(&c)));
    let has_letters = name.contains(char::is_alphanumeric);
    let is_word = name.chars().all(char::is_alphanumeric);
    is_tag && !HTML.split(' ').any(|element| element == inner)
        || name.contains('｜')
        || has_letters && name.starts_with('[') && name.ends_with(']')
        || has_letters && !is_word && template.contains(name)
}

/// The position of the character to replace: the first one that is not a letter, because templates
/// may change letters and blanks.
fn start(marker: &str) -> Option<usize> {
    let sign = marker.find(|c: char| !c.is_alphanumeric() && !c.is_whitespace());
    sign.or_else(|| marker.find(|c: char| !c.is_whitespace()))
}

/// The stand-ins of one conversation; empty if there is nothing to hide.
#[derive(Debug)]
pub(super) struct Disguise<'a> {
    guard: &'a Guard,
    /// In the same order as the guard's `starts`.
    stand_ins: Vec<char>,
}

impl Disguise<'_> {
    /// The form of a message's text that the template receives.
    pub(super) fn hide<'a>(&self, text: &'a str) -> Cow<'a, str> {
        if self.stand_ins.is_empty() || !text.contains(&self.guard.starts[..]) {
            return Cow::Borrowed(text);
        }
        let hide = |(at, c)| match self.guard.starts.iter().position(|start| *start == c) {
            Some(index) if !self.guard.is_visible(&text[at..]) => self.stand_ins[index],
            _ => c,
        };
        Cow::Owned(text.char_indices().map(hide).collect())
    }

    /// The character that the stand-in `c` replaces.
    fn reveal(&self, c: char) -> char {
        if c < FIRST_STAND_IN {
            return c;
        }
        self.stand_ins
            .iter()
            .position(|stand_in| *stand_in == c)
            .map_or(c, |index| self.guard.starts[index])
    }

    /// Changes the stand-ins in a rendered text back, for people to read.
    pub(super) fn reveal_all(&self, text: &str) -> String {
        text.chars().map(|c| self.reveal(c)).collect()
    }

    /// Encodes the rendered text. It repeats the steps of `Tokenizer::encode`, but changes the
    /// stand-ins back after the first step, which finds the markers.
    pub(super) fn encode(
        &self,
        tokenizer: &Tokenizer,
        rendered: &str,
    ) -> tokenizers::Result<Vec<Token>> {
        if self.stand_ins.is_empty() {
            return Ok(tokenizer.encode_fast(rendered, false)?.get_ids().to_vec());
        }
        let added = tokenizer.get_added_vocabulary();
        let mut text = added.extract_and_normalize(tokenizer.get_normalizer(), rendered);
        text.normalize(|piece| {
            piece.map(|c| self.reveal(c));
            Ok(())
        })?;
        tokenize(tokenizer, text)
    }
}

/// The steps of `Tokenizer::encode` after markers were found.
pub(super) fn tokenize(
    tokenizer: &Tokenizer,
    mut text: tokenizers::PreTokenizedString,
) -> tokenizers::Result<Vec<Token>> {
    if let Some(words) = tokenizer.get_pre_tokenizer() {
        words.pre_tokenize(&mut text)?;
    }
    text.tokenize(|word| tokenizers::Model::tokenize(tokenizer.get_model(), word.get()))?;
    Ok(text
        .into_encoding(None, 0, OffsetType::None)?
        .get_ids()
        .to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hides the markers in `text` and shows hidden characters as `·`; also checks that they can be
    /// changed back.
    fn hidden(markers: &[&str], texts: &[&str], template: &str, text: &str) -> String {
        let guard = Guard::of(markers.iter().copied(), texts.iter().copied(), template);
        let disguise = guard.disguise([text].into_iter()).unwrap();
        let shown = disguise.hide(text);
        assert_eq!(disguise.reveal_all(&shown), text);
        shown
            .chars()
            .map(|c| {
                if c >= FIRST_STAND_IN && !text.contains(c) {
                    '·'
                } else {
                    c
                }
            })
            .collect()
    }

    #[test]
    fn markers_are_hidden_even_if_the_template_could_assemble_them() {
        let check =
            |text, expected| assert_eq!(hidden(&["<|end|>", "\nUSER:"], &[], "", text), expected);
        check("a b", "a b");
        check("hi<|end|>x", "hi·|end|>x");
        check("half a <|en", "half a ·|en");
        check("\nUSER: x", "\nUSER· x");
        check("\u{f0000}<", "\u{f0000}·");
        assert_eq!(hidden(&["sop"], &[], "", "so, sop"), "so, ·op");
    }

    #[test]
    fn text_that_a_template_searches_for_stays_visible() {
        let template = r"{% if '</think>' in m.content %}{{ m.content.split('</think>\n')[1] }}<|end|>{% endif %}";
        let check = |text, expected| {
            assert_eq!(
                hidden(&["<|end|>", "</s>"], &["<table>"], template, text),
                expected
            )
        };
        check("<think>a</think>\nb", "·think>a</think>\nb");
        check("<table> <|end|> </s>", "<table> ·|end|> ·/s>");
        // If the template removes `</think>`, a complete marker must not remain.
        check("<</think>|end|>", "·</think>|end|>");
    }

    #[test]
    fn markers_are_distinguished_from_text() {
        let is = |content: &str, special| {
            let template = "{{ 'USER: ' + m.content + '\n\n' }}{{ 'user' }}";
            is_marker(
                &AddedToken::from(content, special),
                template,
                [Some("<s>"), None],
            )
        };
        // Real vocabularies list all of these as ordinary tokens.
        for marker in [
            "<｜User｜>",
            "<|Assistant|>",
            "<tool_call>",
            "[/INST]",
            "USER:",
            "</s>",
            "<tool_call|>",
        ] {
            assert!(is(marker, false) && is(marker, true), "{marker}");
        }
        for marker in [
            "｜DSML｜",
            "<dsml:",
            "</dsml:",
            "<｜/table>｜",
            "<|\"|>",
            "[PAD151646]",
        ] {
            assert!(is(marker, false), "{marker}");
        }
        for text in ["   ", "\n\n", "<think>", "</think>", "[/THINK]", "/nothink"] {
            assert!(!is(text, false) && !is(text, true), "{text:?}");
        }
        assert!(is("<|START_THINKING|>", true));
        for text in [
            "user",
            "<table>",
            "</h1>",
            "|||EMAIL|||",
            "слово",
            "<!--",
            "</",
            "õ",
        ] {
            assert!(!is(text, false), "{text}");
        }
    }
}
