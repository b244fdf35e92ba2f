//! Records changes that lost against a concurrent one, and remembers the latest for an alert.
//!
//! `decisions` finds those in one field. This file finds *contradictions*: changes to different rows that one
//! site would not have accepted together. Their texts reach the audit trail, so they are a stored format.

use izar_common::id::DeploymentId;
use izar_common::wire::{Tagged, Wire, level};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::merge::SharedRow;
use crate::base::journal::Step;
use crate::base::names::{Conflict, Name, Subject};
use crate::base::rows::{self, Replicated};
use crate::deployments::options::DeploymentOptions;
use crate::{Event, State};

/// The most subjects whose conflicts are remembered. The audit trail has all.
const RECENT_LIMIT: usize = 32;

/// The latest conflict about a subject, whichever site found it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentConflict {
    pub subject: Subject,
    pub field: String,
    /// In Unix milliseconds.
    pub at_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Stored(Vec<Tagged<RecentConflict>>);

/// A subject whose value does not fit those of `others`.
#[derive(PartialEq)]
pub(super) struct Contradiction {
    subject: Subject,
    conflict: Conflict,
    others: Vec<Subject>,
}

impl State {
    /// Oldest first. There are none below feature level 4.
    pub fn recent_conflicts(&self) -> impl Iterator<Item = &RecentConflict> {
        self.sites.conflicts.iter().map(|conflict| &conflict.0)
    }

    /// Counts a conflict that this site has found, and writes it into the audit trail.
    pub(super) fn record_conflict(
        &mut self,
        step: &mut Step,
        subject: Subject,
        conflict: Conflict,
    ) {
        if let Some(partner) = &mut self.partner {
            partner.conflicts += 1;
        }
        let at_ms = step.at.ms();
        self.remember_conflict(step, &subject, &conflict, at_ms);
        let conflict = conflict.into();
        self.audit(step, Event::Conflict { subject, conflict });
    }

    pub(super) fn remember_conflict(
        &mut self,
        step: &mut Step,
        subject: &Subject,
        conflict: &Conflict,
        at_ms: u64,
    ) {
        if self.level() < level::FOURTH {
            return;
        }
        let recent = &mut self.sites.conflicts;
        recent.retain(|known| known.subject != *subject);
        if recent.len() == RECENT_LIMIT {
            recent.remove(0);
        }
        recent.push(Tagged(RecentConflict {
            subject: subject.clone(),
            field: conflict.field.clone(),
            at_ms,
        }));
        step.save(&Stored(recent.clone()));
    }

    /// The contradictions that exist before these rows are merged; `None` if the rows need no check. A site that
    /// is catching up has made no changes of its own.
    pub(super) fn contradictions_before(&self, rows: &[SharedRow]) -> Option<Vec<Contradiction>> {
        let has_decisions = rows.iter().any(|row| matches!(row, SharedRow::Decision(_)));
        let is_needed =
            has_decisions && self.usable_level() >= level::FOURTH && !self.is_catching_up();
        is_needed.then(|| self.contradictions())
    }

    /// Records the contradictions that a merge has added to the `known` ones, and mends crossed bounds.
    pub(super) fn settle_contradictions(&mut self, step: &mut Step, known: &[Contradiction]) {
        for found in self.contradictions() {
            // If the partner knew all these rows, then the rest of its change is still on its way.
            let is_concurrent = std::iter::once(&found.subject)
                .chain(&found.others)
                .any(|subject| self.is_unacknowledged(&Name::Decision(subject.clone())));
            if !is_concurrent || known.contains(&found) {
                continue;
            }
            if let Subject::Options(id) = &found.subject {
                self.raise_maximum(step, id);
            }
            self.record_conflict(step, found.subject, found.conflict);
        }
    }

    fn raise_maximum(&mut self, step: &mut Step, id: &DeploymentId) {
        let mut options = self.config.options_of(id);
        options.0.max_replicas = self.config.deployments.get(id).map(|it| it.replicas);
        let deployment = id.clone();
        self.config.store_options(
            step,
            DeploymentOptions {
                deployment,
                options,
            },
        );
        self.decide(step, Subject::Options(id.clone()));
    }

    fn contradictions(&self) -> Vec<Contradiction> {
        let config = &self.config;
        let mut all = Vec::new();
        let mut add = |subject, field: &str, [kept, lost]: [Value; 2], others| {
            let field = field.to_owned();
            let conflict = Conflict { field, kept, lost };
            all.push(Contradiction {
                subject,
                conflict,
                others,
            });
        };

        for id in self.kept_deployments() {
            let subject = Subject::Deployment(id.clone());
            let others = config.leading_to(id).collect();
            add(subject, "removed", [json!(false), json!(true)], others);
        }
        for (id, deployment) in &config.deployments {
            let maximum = config.options_of(id).max_replicas;
            if maximum.is_some_and(|maximum| maximum < deployment.replicas) {
                let values = [json!(deployment.replicas), json!(maximum)];
                let others = vec![Subject::Deployment(id.clone())];
                add(Subject::Options(id.clone()), "max_replicas", values, others);
            }
        }
        for (name, route) in &config.routes {
            let subject = Subject::Route(name.clone());
            if config.deployments.contains_key(name) {
                let others = vec![Subject::Deployment(name.clone())];
                add(
                    subject,
                    "name",
                    [json!("deployment"), json!("route")],
                    others,
                );
            } else if let Err(reason) = config.check_route(name, route) {
                let others = route.deployments().cloned().map(Subject::Deployment);
                add(
                    subject,
                    "problem",
                    [json!(reason), Value::Null],
                    others.collect(),
                );
            }
        }
        for name in config.aliases.keys() {
            let (kind, other) = if config.deployments.contains_key(name) {
                ("deployment", Subject::Deployment(name.clone()))
            } else if config.routes.contains_key(name) {
                ("route", Subject::Route(name.clone()))
            } else {
                continue;
            };
            let subject = Subject::Alias(name.clone());
            add(subject, "name", [json!(kind), json!("alias")], vec![other]);
        }
        all
    }
}

impl Wire for Stored {
    const TYPE: u16 = rows::FIRST_TYPE + 57;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Stored {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        if !state.sites.conflicts.is_empty() {
            visit(&Self(state.sites.conflicts.clone()));
        }
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.sites.conflicts = self.0;
        Ok(())
    }
}
