//! Repairs the cuts of a stored passage, so that none hides a value from the project's current word list.
//!
//! The passage's own text and its subject get the rest of a split value from other passages, and lose nothing. A text
//! that was shortened to be repeated loses the partial value instead (`excerpt`).

use std::sync::Arc;

use izar_filter::{WordList, complete_passage, trim_cut_start};

use super::{MAX_PASSAGE_HEADING_CHARS, Passage};
use crate::excerpt::{self, TRUNCATION_MARK};

/// Up to version 0.3.0, the subject of an email was cut to this length without a mark.
const LEGACY_EMAIL_SUBJECT_CHARS: usize = 100;

impl Passage {
    /// `neighbours` are the previous passage and the next one. `opening` is the text at the document's start.
    pub fn repair_cuts(
        &mut self,
        list: &Arc<WordList>,
        neighbours: [Option<Self>; 2],
        opening: &str,
    ) {
        let [previous, next] = neighbours.each_ref().map(|other| match other {
            Some(other) if other.heading == self.heading => other.lead_and_text().1,
            _ => "",
        });
        let (lead, own_text) = self.lead_and_text();
        let text = [lead, &complete_passage(list, previous, own_text, next)].concat();
        self.text = excerpt::trim_cut_terms(list, &text);
        self.heading = self.repaired_heading(list);
        if let Some(subject) = self.subject.as_mut().filter(|text| !text.is_empty()) {
            *subject = excerpt::trim_cut_terms(list, &complete_lines(list, subject, opening));
        }
        // These fields hold byte offsets into the stored text.
        self.record = None;
        self.unembedded.clear();
    }

    fn repaired_heading(&self, list: &Arc<WordList>) -> String {
        let lacks_start = self.heading.chars().count() >= MAX_PASSAGE_HEADING_CHARS;
        let heading = match self.subject {
            Some(_) => excerpt::trim_cut_terms(list, &self.heading),
            None => excerpt::trim_cut_terms(list, &without_cut_words(&self.heading, lacks_start)),
        };
        if lacks_start {
            trim_cut_start(list, &heading).to_owned()
        } else {
            heading
        }
    }
}

/// In wrapped text, a value may go on in a line that is not part of the subject.
fn complete_lines(list: &Arc<WordList>, subject: &str, opening: &str) -> String {
    let complete = |line: &str| match opening.split_once(line) {
        Some((before, after)) => complete_passage(list, before, line, after),
        None => line.to_owned(),
    };
    Vec::from_iter(subject.split("; ").map(complete)).join("; ")
}

/// Earlier editions may have cut a heading inside a number or an address.
fn without_cut_words(heading: &str, lacks_start: bool) -> String {
    let is_in_word = |c: char| c.is_ascii_alphanumeric() || "@._-".contains(c);
    let is_in_number = |c: char| c.is_numeric() || " -".contains(c);
    let trim_title = |title: &str| {
        if !title.ends_with(TRUNCATION_MARK) && title.chars().count() != LEGACY_EMAIL_SUBJECT_CHARS
        {
            return title.to_owned();
        }
        let start = title
            .trim_end_matches(TRUNCATION_MARK)
            .trim_end_matches(is_in_word);
        format!("{}{TRUNCATION_MARK}", start.trim_end_matches(is_in_number))
    };
    let heading = Vec::from_iter(heading.split(" > ").map(trim_title)).join(" > ");
    if !lacks_start {
        return heading;
    }
    let end = heading.trim_start_matches(is_in_word);
    end.trim_start_matches(is_in_number).to_owned()
}
