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

use izar_common::chat::TokenId;
use tokenizers::{AddedToken, NormalizedString, Normalizer, OffsetType, PreTokenizer, Tokenizer};

use crate::deepseek::ocr;
use crate::{Error, TokenizerBundle};

/// The first private-use character of planes 15 and 16. Templates neither use nor strip these.
pub(super) const FIRST_PRIVATE_USE_ESCAPE_CHAR: char = '\u{f0000}';
const LAST_PRIVATE_USE_ESCAPE_CHAR: char = '\u{10fffd}';

/// The longest text, in bytes, that a template is expected to search for in messages.
const MAX_TEMPLATE_SEARCH_STRING_BYTES: usize = 100;

/// Characters inside the brackets of markers that hardly occur in ordinary text.
const MARKER_BAR_CHARS: [char; 2] = ['|', '｜'];

/// HTML elements. Some vocabularies (Gemma's) have them as single tokens, and users write them,
/// too. `s` is missing because it starts and ends texts in other vocabularies.
const HTML_ELEMENT_NAMES: &str = "a b blockquote br caption code div em h1 h2 h3 h4 h5 h6 hr i img li ol p \
    pre span strong sub sup table tbody td tfoot th tr u";

/// Knows which texts in a message are a model's control tokens, and must be escaped before a template sees them.
#[derive(Debug)]
pub(super) struct SpecialTokenEscaper {
    /// The first characters of all markers.
    first_chars: Vec<char>,
    /// Markers that consist only of letters. A letter is replaced only where one of these occurs.
    word_markers: Vec<String>,
    /// Texts that begin with such a character but are no markers. Sorted, and none is a prefix of
    /// another.
    exempt_texts: Vec<String>,
    /// The markers as tokens.
    marker_tokens: HashSet<TokenId>,
}

impl SpecialTokenEscaper {
    pub(super) fn new(tokenizer: &Tokenizer, bundle: &TokenizerBundle) -> Self {
        let template = &bundle.templates().collect::<Vec<_>>().join("\n");
        let bos_and_eos = [bundle.bos.as_deref(), bundle.eos_text.as_deref()];
        let mut markers = Vec::new();
        let mut texts = Vec::new();
        let mut tokens = HashSet::new();
        for (id, token) in tokenizer.get_added_tokens_decoder() {
            if is_marker(&token, template, bos_and_eos)
                && !ocr::is_task_token(bundle, &token.content)
            {
                tokens.insert(id);
                markers.push(token);
            } else {
                texts.push(token);
            }
        }
        let mut escaper = Self::from_markers(
            markers.iter().map(|t| &*t.content),
            texts.iter().map(|t| &*t.content),
            template,
        );
        if let Some(normalizer) = tokenizer
            .get_normalizer()
            .filter(|_| markers.iter().any(|t| t.normalized))
        {
            escaper.add_normalized_variants(normalizer);
        }
        escaper.marker_tokens = tokens;
        escaper
    }

    fn from_markers<'a>(
        markers: impl Iterator<Item = &'a str>,
        texts: impl Iterator<Item = &'a str>,
        template: &'a str,
    ) -> Self {
        let markers: Vec<&str> = markers
            .filter_map(|marker| Some(&marker[escape_offset(marker)?..]))
            .collect();
        let mut first_chars: Vec<char> = markers
            .iter()
            .filter_map(|marker| marker.chars().next())
            .collect();
        first_chars.sort_unstable();
        first_chars.dedup();
        // The template's string literals, and some text between them, which does no harm.
        let strings = template
            .split(['\'', '"'])
            .map(|string| string.replace("\\n", "\n"));
        let mut exempt_texts: Vec<String> = texts
            .map(str::to_owned)
            .chain(strings)
            .flat_map(|text| {
                let from = |(at, _)| text[at..].to_owned();
                text.match_indices(&first_chars[..])
                    .map(from)
                    .collect::<Vec<_>>()
            })
            .filter(|text| text.len() <= MAX_TEMPLATE_SEARCH_STRING_BYTES)
            .filter(|text| {
                !markers
                    .iter()
                    .any(|marker| text.starts_with(marker) || marker.starts_with(&**text))
            })
            .collect();
        exempt_texts.sort_unstable();
        exempt_texts.dedup_by(|next, kept| next.starts_with(&**kept));
        let words = markers
            .iter()
            .filter(|marker| marker.starts_with(char::is_alphanumeric));
        Self {
            word_markers: words.map(|word| (*word).to_owned()).collect(),
            first_chars,
            exempt_texts,
            marker_tokens: HashSet::new(),
        }
    }

    /// Adds characters that the tokenizer normalizes to one of `first_chars`, such as full-width forms.
    fn add_normalized_variants(&mut self, normalizer: &impl Normalizer) {
        let letters = self.first_chars.clone();
        let reads_as_start = |c: &char| {
            let mut text = NormalizedString::from(c.to_string());
            normalizer.normalize(&mut text).is_ok() && text.get().contains(&letters[..])
        };
        let candidates = ('\u{2000}'..='\u{2bff}')
            .chain('\u{fe10}'..='\u{fe6f}')
            .chain('\u{ff00}'..='\u{ffef}');
        self.first_chars.extend(candidates.filter(reads_as_start));
    }

    /// Chooses stand-ins that occur in none of the texts, if there is anything to escape.
    pub(super) fn escapes_for<'a>(
        &self,
        texts: impl Iterator<Item = &'a str> + Clone,
    ) -> Result<SpecialTokenEscapes<'_>, Error> {
        if !texts
            .clone()
            .any(|text| text.contains(&self.first_chars[..]))
        {
            return Ok(SpecialTokenEscapes {
                escaper: self,
                stand_ins: Vec::new(),
            });
        }
        let stand_ins: Vec<char> = unused_private_chars(texts)
            .take(self.first_chars.len())
            .collect();
        if stand_ins.len() < self.first_chars.len() {
            return Err(no_private_chars_left());
        }
        Ok(SpecialTokenEscapes {
            escaper: self,
            stand_ins,
        })
    }

    /// Whether a token controls the model. No message of a chat contains one.
    pub(super) fn is_marker(&self, token: TokenId) -> bool {
        self.marker_tokens.contains(&token)
    }

    /// Whether `text` begins with something that is not escaped.
    fn is_exempt(&self, text: &str) -> bool {
        if text.starts_with(char::is_alphanumeric) {
            return !self.word_markers.iter().any(|word| text.starts_with(word));
        }
        let after = self
            .exempt_texts
            .partition_point(|visible| visible.as_str() <= text);
        after > 0 && text.starts_with(&self.exempt_texts[after - 1])
    }
}

/// The private-use characters that occur in none of the texts.
pub(super) fn unused_private_chars<'a>(
    texts: impl Iterator<Item = &'a str>,
) -> impl Iterator<Item = char> {
    let used: HashSet<char> = texts
        .flat_map(str::chars)
        .filter(|c| *c >= FIRST_PRIVATE_USE_ESCAPE_CHAR)
        .collect();
    (FIRST_PRIVATE_USE_ESCAPE_CHAR..=LAST_PRIVATE_USE_ESCAPE_CHAR)
        .filter(move |c| !used.contains(c))
}

pub(super) fn no_private_chars_left() -> Error {
    Error::Encode("the messages use every private character".to_owned())
}

/// Whether an added token controls the model. All others are text that the vocabulary stores as one token: runs of
/// blanks, words, HTML. `<think>` counts as text: it ends no message, people write about it, and templates search for
/// it in earlier answers.
fn is_marker(token: &AddedToken, template: &str, bos_and_eos: [Option<&str>; 2]) -> bool {
    let name = token.content.trim();
    let inner = name.trim_matches(['<', '>', '[', ']', '/']);
    let lower = inner.to_lowercase();
    let is_thinking_tag =
        (lower.contains("think") || lower.contains("thought")) && !inner.contains(MARKER_BAR_CHARS);
    if name.is_empty() || is_thinking_tag {
        return false;
    }
    if token.special || bos_and_eos.contains(&Some(&token.content)) {
        return true;
    }
    // `<!--` and `</` are no markers, but some markers have an unusual end or none: `<｜/table>｜`,
    // `<dsml:`.
    let tag = name
        .strip_prefix('<')
        .map(|rest| rest.trim_start_matches('/'));
    let is_tag = tag.is_some_and(|tag| {
        tag.starts_with(|c: char| c.is_alphanumeric() || MARKER_BAR_CHARS.contains(&c))
    });
    let has_letters = name.contains(char::is_alphanumeric);
    let is_word = name.chars().all(char::is_alphanumeric);
    is_tag
        && !HTML_ELEMENT_NAMES
            .split(' ')
            .any(|element| element == inner)
        || name.contains('｜')
        || has_letters && name.starts_with('[') && name.ends_with(']')
        || has_letters && !is_word && template.contains(name)
}

/// The position of the character to replace: the first one that is not a letter, because templates
/// may change letters and blanks.
fn escape_offset(marker: &str) -> Option<usize> {
    let symbol = marker.find(|c: char| !c.is_alphanumeric() && !c.is_whitespace());
    symbol.or_else(|| marker.find(|c: char| !c.is_whitespace()))
}

/// The stand-ins of one conversation; empty if there is nothing to escape.
#[derive(Debug)]
pub(super) struct SpecialTokenEscapes<'a> {
    escaper: &'a SpecialTokenEscaper,
    /// In the same order as the escaper's `first_chars`.
    stand_ins: Vec<char>,
}

impl SpecialTokenEscapes<'_> {
    /// The form of a message's text that the template receives.
    pub(super) fn escape<'a>(&self, text: &'a str) -> Cow<'a, str> {
        if self.stand_ins.is_empty() || !text.contains(&self.escaper.first_chars[..]) {
            return Cow::Borrowed(text);
        }
        let escape_char = |(at, c)| match self
            .escaper
            .first_chars
            .iter()
            .position(|start| *start == c)
        {
            Some(index) if !self.escaper.is_exempt(&text[at..]) => self.stand_ins[index],
            _ => c,
        };
        Cow::Owned(text.char_indices().map(escape_char).collect())
    }

    /// The character that the stand-in `c` replaces.
    fn unescape_char(&self, c: char) -> char {
        if c < FIRST_PRIVATE_USE_ESCAPE_CHAR {
            return c;
        }
        self.stand_ins
            .iter()
            .position(|stand_in| *stand_in == c)
            .map_or(c, |index| self.escaper.first_chars[index])
    }

    /// Changes the stand-ins in a rendered text back, for people to read.
    pub(super) fn unescape(&self, text: &str) -> String {
        text.chars().map(|c| self.unescape_char(c)).collect()
    }

    /// Encodes the rendered text. It repeats the steps of `Tokenizer::encode`, but changes the
    /// stand-ins back after the first step, which finds the markers.
    pub(super) fn encode(
        &self,
        tokenizer: &Tokenizer,
        rendered: &str,
    ) -> tokenizers::Result<Vec<TokenId>> {
        if self.stand_ins.is_empty() {
            return Ok(tokenizer.encode_fast(rendered, false)?.get_ids().to_vec());
        }
        let added = tokenizer.get_added_vocabulary();
        let mut text = added.extract_and_normalize(tokenizer.get_normalizer(), rendered);
        text.normalize(|piece| {
            piece.map(|c| self.unescape_char(c));
            Ok(())
        })?;
        tokenize(tokenizer, text)
    }
}

/// The steps of `Tokenizer::encode` after markers were found.
pub(super) fn tokenize(
    tokenizer: &Tokenizer,
    mut text: tokenizers::PreTokenizedString,
) -> tokenizers::Result<Vec<TokenId>> {
    if let Some(pre_tokenizer) = tokenizer.get_pre_tokenizer() {
        pre_tokenizer.pre_tokenize(&mut text)?;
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
        let escaper = SpecialTokenEscaper::from_markers(
            markers.iter().copied(),
            texts.iter().copied(),
            template,
        );
        let escapes = escaper.escapes_for([text].into_iter()).unwrap();
        let shown = escapes.escape(text);
        assert_eq!(escapes.unescape(&shown), text);
        shown
            .chars()
            .map(|c| {
                if c >= FIRST_PRIVATE_USE_ESCAPE_CHAR && !text.contains(c) {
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
