//! Applies a project's word list to the records of a training file.
//!
//! The model reads every text, so each is checked as a prompt. A text that it is trained to produce is also checked as
//! an answer. Personal numbers become stars, because a model should not learn mask labels.

use izar_common::id::{Hash, ProjectId};
use izar_documents::training::TrainingRecord;
use izar_state::filter::{
    CategoryHitCount, FilterDirection, FilterFindings, TextFilter, TextSyntax, check_escape_depth,
};
use serde::{Deserialize, Serialize};

use super::GatedTextPurpose;
use crate::InferenceService;
use crate::error::Error;
use crate::word_lists::WordListWithPromptFindings;

/// Applies a word list to one training file, and collects the findings.
pub struct TrainingFileWordFilter {
    prompt_check: WordListWithPromptFindings,
    answer_findings: FilterFindings,
}

/// What a word list has found in a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TrainingFileWordFilterHits {
    pub version: Hash,
    pub hits: Vec<CategoryHitCount>,
}

impl InferenceService {
    /// Begins to check a training file, if its project has a word list.
    pub async fn training_file_filter(
        &self,
        project: &ProjectId,
    ) -> Result<Option<TrainingFileWordFilter>, Error> {
        let word_list_check = self
            .begin_word_list_check(project, GatedTextPurpose::Training.rules(), false)
            .await?;
        Ok(word_list_check.map(|prompt_check| TrainingFileWordFilter {
            prompt_check,
            answer_findings: FilterFindings::default(),
        }))
    }
}

impl TrainingFileWordFilter {
    /// Masks a record, or says why it must not be trained on. The reason quotes nothing of it.
    pub fn mask_record(&mut self, record: &mut TrainingRecord) -> Result<(), String> {
        match record {
            TrainingRecord::Text(text) => self.mask_text(text, true)?,
            TrainingRecord::Conversation(messages) => {
                for message in messages {
                    self.mask_text(&mut message.content, message.is_target)?;
                    self.mask_text(&mut message.reasoning, message.is_target)?;
                }
            }
        }
        match self.prompt_check.rejecting_category().or(self
            .answer_findings
            .rejecting_category(&self.prompt_check.list))
        {
            Some(category) => Err(format!(
                "it contains a term or a personal number that this project's word list blocks (category `{}`); remove it",
                category.name
            )),
            None => Ok(()),
        }
    }

    pub fn finish(self) -> TrainingFileWordFilterHits {
        let mut hits = self.prompt_check.hits();
        for hit in self.answer_findings.hits(&self.prompt_check.list) {
            // A category for both directions has counted every text already.
            if hits.iter().all(|known| known.category != hit.category) {
                hits.push(hit);
            }
        }
        TrainingFileWordFilterHits {
            version: self
                .prompt_check
                .version
                .expect("only a provider has checks without a list"),
            hits,
        }
    }

    fn mask_text(&mut self, text: &mut String, is_learned: bool) -> Result<(), String> {
        check_escape_depth(text).map_err(|error| error.to_string())?;
        // A model that is taught to answer in JSON must not learn broken JSON.
        let is_json = text.trim_start().starts_with(['{', '['])
            && serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok();
        let syntax = if is_json {
            TextSyntax::Json
        } else {
            TextSyntax::Plain
        };
        let WordListWithPromptFindings { list, findings, .. } = &mut self.prompt_check;
        *text = TextFilter::new(list.clone(), FilterDirection::Input, syntax).check(text, findings);
        if is_learned {
            *text = TextFilter::new(list.clone(), FilterDirection::Output, syntax)
                .check(text, &mut self.answer_findings);
        }
        Ok(())
    }
}
