//! Caches the projects' compiled word lists, and holds what a list has found in a prompt.
//!
//! A request keeps the list that it began with, so a new one never disturbs a running stream. `gate` checks the prompt,
//! and `generation::AnswerWordFilter` the answer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use izar_common::id::{Hash, ProjectId};
use izar_common::tasks::spawn_blocking;
use izar_state::ReplicatedConfig;
use izar_state::filter::{
    CategoryHitCount, FilterFindings, TextSyntax, WordList, WordListCategory, contains_label,
};
use tokio::sync::OnceCell;

use crate::error::Error;
use crate::typed_values::AnswerSchemas;

/// The compiled word lists that requests have used, by version.
#[derive(Default)]
pub struct WordListCache(Mutex<HashMap<WordListKey, Arc<OnceCell<Arc<WordList>>>>>);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct WordListKey {
    version: Option<Hash>,
    hides_numbers: bool,
}

/// The word list of one request, and what it has found in the prompt.
pub struct WordListWithPromptFindings {
    /// `None` if the project has no list of its own, and only its personal numbers are hidden from a provider.
    pub version: Option<Hash>,
    pub list: Arc<WordList>,
    pub findings: FilterFindings,
    /// Whether the answer is plain text or JSON.
    pub answer_syntax: TextSyntax,
    /// Whether the prompt has the label of a masked number.
    pub has_labels: bool,
    /// Set if a local model gets wider schemas than the client's, for the sake of labels.
    pub answer_schemas: Option<Arc<AnswerSchemas>>,
}

impl WordListCache {
    /// Begins the check of a request, if its project has a word list. With `hides_numbers`, all personal numbers get at
    /// least placeholders, even without one. The first request waits until the list is compiled.
    pub(crate) async fn begin_check(
        &self,
        config: &ReplicatedConfig,
        project: &ProjectId,
        hides_numbers: bool,
    ) -> Result<Option<WordListWithPromptFindings>, Error> {
        let filter = config.filters.get(project);
        if filter.is_none() && !hides_numbers {
            return Ok(None);
        }
        let compile = || async {
            let text = filter.map(|filter| filter.text.clone());
            let parse = move || match text.as_deref() {
                Some(text) if !hides_numbers => WordList::parse(text),
                text => WordList::parse_for_provider(text),
            };
            match spawn_blocking(parse).await {
                Ok(Ok(list)) => Ok(Arc::new(list)),
                // A newer version of Izar has accepted this list. Answering without it is not an option.
                _ => Err(Error::Failed {
                    reason: "this controller cannot read the project's word list; ask an operator to set it again".into(),
                }),
            }
        };
        let version = filter.map(|filter| filter.version);
        let key = WordListKey {
            version,
            hides_numbers,
        };
        let cell = self.cell(config, key);
        Ok(Some(WordListWithPromptFindings {
            version,
            list: cell.get_or_try_init(compile).await?.clone(),
            findings: FilterFindings::default(),
            answer_syntax: TextSyntax::Plain,
            has_labels: false,
            answer_schemas: None,
        }))
    }

    fn cell(&self, config: &ReplicatedConfig, key: WordListKey) -> Arc<OnceCell<Arc<WordList>>> {
        let mut lists = self.0.lock().expect("no panic while the lists are held");
        if !lists.contains_key(&key) {
            let is_current = |old| config.filters.values().any(|filter| filter.version == old);
            lists.retain(|old, _| old.version.is_none_or(is_current));
        }
        lists.entry(key).or_default().clone()
    }
}

impl WordListWithPromptFindings {
    /// The category that has blocked or refused the prompt, if any.
    pub fn rejecting_category(&self) -> Option<&WordListCategory> {
        self.findings.rejecting_category(&self.list)
    }

    /// Takes a text as the model will read it.
    pub fn note_labels(&mut self, text: &str) {
        self.has_labels = self.has_labels || contains_label(text);
    }

    pub fn hits(&self) -> Vec<CategoryHitCount> {
        self.findings.hits(&self.list)
    }
}
