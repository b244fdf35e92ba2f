//! Applies a project's word list to a transcript, as to any answer.
//!
//! A term may span segments. So a segment is held back until the list has released all of its text.

use std::collections::VecDeque;
use std::sync::Arc;

use izar_common::id::ProjectId;
use izar_state::filter::{FilterDirection, FilterFindings, TextFilter, TextSyntax, WordList};

use crate::InferenceService;
use crate::error::Error;

/// Filters the texts of one transcript's segments, which are of the type `S`.
pub struct TranscriptFilter<S> {
    list: Arc<WordList>,
    text_filter: TextFilter,
    findings: FilterFindings,
    /// The segments that are held back, each with the number of its characters.
    held: VecDeque<(S, usize)>,
    /// What has been released of their text.
    released: String,
}

impl InferenceService {
    /// Begins to filter a transcript, if its project has a word list for answers.
    pub async fn transcript_filter<S>(
        &self,
        project: &ProjectId,
    ) -> Result<Option<TranscriptFilter<S>>, Error> {
        let list = self.word_list(project).await?;
        let list = list.filter(|list| list.applies_to(FilterDirection::Output));
        Ok(list.map(TranscriptFilter::new))
    }
}

impl<S> TranscriptFilter<S> {
    fn new(list: Arc<WordList>) -> Self {
        Self {
            text_filter: TextFilter::new(list.clone(), FilterDirection::Output, TextSyntax::Plain),
            list,
            findings: FilterFindings::default(),
            held: VecDeque::new(),
            released: String::new(),
        }
    }

    /// Takes the next segment and its text.
    pub fn push(&mut self, text: &str, segment: S) {
        self.released += &self.text_filter.push(text, &mut self.findings);
        self.held.push_back((segment, text.chars().count()));
    }

    /// Returns the segments that may be shown now, each with its masked text. Fails if the list has stopped the
    /// transcript.
    pub fn take_ready(&mut self, is_end: bool) -> Result<Vec<(S, String)>, Error> {
        if is_end {
            self.released += &self.text_filter.pause(&mut self.findings);
        }
        if let Some(category) = self.findings.rejecting_category(&self.list) {
            let category = category.name.clone();
            return Err(Error::TranscriptBlocked { category });
        }
        let mut ready = Vec::new();
        // A mask has a star for each letter, so a segment keeps its length.
        while let Some((segment, length)) = self
            .held
            .pop_front_if(|(_, length)| is_end || self.released.chars().count() >= *length)
        {
            let end = self.released.char_indices().nth(length);
            let end = end.map_or(self.released.len(), |(at, _)| at);
            ready.push((segment, self.released.drain(..end).collect()));
        }
        Ok(ready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(list: &str) -> TranscriptFilter<usize> {
        TranscriptFilter::new(Arc::new(WordList::parse(list).unwrap()))
    }

    #[test]
    fn a_value_across_segments_is_masked_in_each() {
        let mut filter = filter("[a] mask mobile-number\nAnn Lee");
        let mut shown = Vec::new();
        for (at, text) in [" 好的 Ann", " Lee, call 138", " 1234 5678", " today"]
            .into_iter()
            .enumerate()
        {
            filter.push(text, at);
            shown.extend(filter.take_ready(false).unwrap());
        }
        shown.extend(filter.take_ready(true).unwrap());
        let expected = [" 好的 ***", " ***, call ***", " **** ****", " today"].map(str::to_owned);
        assert_eq!(shown, Vec::from_iter(expected.into_iter().enumerate()));
    }

    #[test]
    fn a_blocked_term_fails_the_transcript_before_any_of_it_is_shown() {
        let mut filter = filter("[a] block\nAnn Lee");
        filter.push(" Ask Ann", 0);
        assert!(filter.take_ready(false).unwrap().is_empty());
        filter.push(" Lee", 1);
        let stopped = filter.take_ready(true);
        assert!(matches!(stopped, Err(Error::TranscriptBlocked { .. })));
    }
}
