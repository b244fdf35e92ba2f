//! Applies a project's word list to the records of a training file.
//!
//! The model reads every text, so each is checked as a prompt. What it learns to say is also checked as
//! an answer. Numbers become stars, because a model should not learn labels.

use izar_common::id::{Hash, ProjectId};
use izar_documents::training::Record;
use izar_state::filter::{Findings, Hit, Screen, Side, Syntax, check_depth};
use serde::{Deserialize, Serialize};

use super::Purpose;
use crate::Inference;
use crate::error::Error;
use crate::screening::Screening;

/// A word list while it checks one file.
pub struct FileScreen {
    prompts: Screening,
    answers: Findings,
}

/// What a word list has found in a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Screened {
    pub version: Hash,
    pub hits: Vec<Hit>,
}

impl Inference {
    /// Begins to check a training file, if its project has a word list.
    pub async fn training_gate(&self, project: &ProjectId) -> Result<Option<FileScreen>, Error> {
        let screening = self
            .screening(project, Purpose::Training.rules(), false)
            .await?;
        Ok(screening.map(|prompts| FileScreen {
            prompts,
            answers: Findings::default(),
        }))
    }
}

impl FileScreen {
    /// Masks a record, or says why it must not be trained on. The reason quotes nothing of it.
    pub fn record(&mut self, record: &mut Record) -> Result<(), String> {
        match record {
            Record::Text(text) => self.text(text, true)?,
            Record::Conversation(messages) => {
                for said in messages {
                    self.text(&mut said.content, said.is_learned)?;
                    self.text(&mut said.reasoning, said.is_learned)?;
                }
            }
        }
        match self
            .prompts
            .stop()
            .or(self.answers.stop(&self.prompts.list))
        {
            Some(category) => Err(format!(
                "it contains a term or a personal number that this project's word list blocks (category `{}`); remove it",
                category.name
            )),
            None => Ok(()),
        }
    }

    pub fn finish(self) -> Screened {
        let mut hits = self.prompts.hits();
        for hit in self.answers.hits(&self.prompts.list) {
            // A category for both sides has counted every text already.
            if hits.iter().all(|known| known.category != hit.category) {
                hits.push(hit);
            }
        }
        Screened {
            version: self.prompts.version,
            hits,
        }
    }

    fn text(&mut self, text: &mut String, is_learned: bool) -> Result<(), String> {
        check_depth(text).map_err(|error| error.to_string())?;
        // A model that is taught to answer in JSON must not learn broken JSON.
        let is_json = text.trim_start().starts_with(['{', '['])
            && serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok();
        let syntax = if is_json { Syntax::Json } else { Syntax::Plain };
        let Screening { list, findings, .. } = &mut self.prompts;
        *text = Screen::new(list.clone(), Side::Input, syntax).check(text, findings);
        if is_learned {
            *text = Screen::new(list.clone(), Side::Output, syntax).check(text, &mut self.answers);
        }
        Ok(())
    }
}
