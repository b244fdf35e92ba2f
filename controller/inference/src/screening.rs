//! Keeps the projects' word lists ready for searching, and holds what one has found in a prompt.
//!
//! A request keeps the list that it began with, so a new one never disturbs a running stream.
//! `gate` checks the prompt, and `generation::Guard` the answer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use izar_common::id::{Hash, ProjectId};
use izar_common::tasks::spawn_blocking;
use izar_state::Config;
use izar_state::filter::{Category, Findings, Hit, List, Syntax};
use tokio::sync::OnceCell;

use crate::error::Error;

/// The lists that requests have used, by version.
#[derive(Default)]
pub struct Lists(Mutex<HashMap<Hash, Arc<OnceCell<Arc<List>>>>>);

/// A request's list, and what it has found in the prompt.
pub struct Screening {
    pub version: Hash,
    pub list: Arc<List>,
    pub findings: Findings,
    /// How the answer's text is written.
    pub syntax: Syntax,
}

impl Lists {
    /// Begins a request of a project, if that has a list. The first request waits until it is compiled.
    pub(crate) async fn begin(
        &self,
        config: &Config,
        project: &ProjectId,
    ) -> Result<Option<Screening>, Error> {
        let Some(filter) = config.filters.get(project) else {
            return Ok(None);
        };
        let compile = || async {
            let text = filter.text.clone();
            match spawn_blocking(move || List::parse(&text)).await {
                Ok(Ok(list)) => Ok(Arc::new(list)),
                // A newer version has accepted it. Answering without a list is not an option.
                _ => Err(Error::Failed {
                    reason: "this controller cannot read the project's word list; ask an operator to set it again".into(),
                }),
            }
        };
        let cell = self.cell(config, filter.version);
        Ok(Some(Screening {
            version: filter.version,
            list: cell.get_or_try_init(compile).await?.clone(),
            findings: Findings::default(),
            syntax: Syntax::Plain,
        }))
    }

    fn cell(&self, config: &Config, version: Hash) -> Arc<OnceCell<Arc<List>>> {
        let mut lists = self.0.lock().expect("no panic while the lists are held");
        if !lists.contains_key(&version) {
            lists.retain(|old, _| config.filters.values().any(|filter| filter.version == *old));
        }
        lists.entry(version).or_default().clone()
    }
}

impl Screening {
    /// The category that has blocked or refused the prompt, if any.
    pub fn stop(&self) -> Option<&Category> {
        self.findings.stop(&self.list)
    }

    pub fn hits(&self) -> Vec<Hit> {
        self.findings.hits(&self.list)
    }
}
