//! Requests that are answered without a client waiting for them.
//!
//! A request is stored before it is acknowledged, so it outlives any controller. When its turn
//! finishes, the exchange takes its place. One that fails or is cancelled stays until it expires, so
//! that its client can learn why.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{ContextId, KeyId, ProjectId, TenantId, TurnId};
use izar_common::wire::Wire;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::base::journal::Step;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};
use crate::base::text::TextId;
use crate::erasures::Mark;
use crate::items::storage::OVERHEAD_BYTES;
use crate::turns::Once;

/// Requests of a project, including stopped ones. Every erasure goes through them.
const PROJECT_LIMIT: usize = 2_000;
/// Unfinished requests of the site. The leader goes through them many times a second.
const SITE_LIMIT: usize = 20_000;

/// A request that has no answer yet, or will never have one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Background {
    pub tenant: TenantId,
    pub project: ProjectId,
    pub key: KeyId,
    pub turn: TurnId,
    /// The stored turn that it follows.
    pub parent: Option<TurnId>,
    pub once: Option<Once>,
    /// The size of its sealed text.
    pub bytes: u32,
    /// Set when it is accepted.
    pub expires_ms: u64,
    /// `None` while it waits or runs.
    pub stop: Option<Stop>,
}

/// Why a request will get no answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stop {
    Cancelled,
    Failed { reason: String },
}

type Name = (ProjectId, TurnId);

/// All such requests. Everything but `all` is derived.
#[derive(Debug, Default)]
pub(crate) struct Backgrounds {
    all: BTreeMap<Name, Background>,
    unfinished: BTreeSet<Name>,
    by_expiry: BTreeSet<(u64, Name)>,
}

impl Backgrounds {
    pub fn of(&self, project: &ProjectId) -> impl Iterator<Item = &Background> + use<'_> {
        let names = (project.clone(), TurnId(0))..=(project.clone(), TurnId(u128::MAX));
        self.all.range(names).map(|(_, request)| request)
    }

    /// Those that have expired, oldest first.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = Name> {
        let expired = self
            .by_expiry
            .iter()
            .take_while(move |(expires_ms, _)| *expires_ms <= now_ms);
        expired.map(|(_, name)| name.clone())
    }

    /// Keeps a request at least until `expires_ms`.
    pub(crate) fn prolong(&mut self, step: &mut Step, name: Name, expires_ms: u64) {
        let Backgrounds { all, by_expiry, .. } = self;
        if let Some(request) = all.get_mut(&name).filter(|it| it.expires_ms < expires_ms) {
            by_expiry.remove(&(request.expires_ms, name.clone()));
            by_expiry.insert((expires_ms, name));
            request.expires_ms = expires_ms;
            step.save(request);
        }
    }

    /// Gives up a request. Has no effect on one that has already ended.
    pub(crate) fn stop(&mut self, step: &mut Step, name: Name, stop: &Stop) {
        if self.unfinished.remove(&name)
            && let Some(request) = self.all.get_mut(&name)
        {
            request.stop = Some(stop.clone());
            step.save(request);
        }
    }
}

impl State {
    pub fn background(&self, project: &ProjectId, turn: TurnId) -> Option<&Background> {
        self.backgrounds.all.get(&(project.clone(), turn))
    }

    /// The requests that wait or run, by project, oldest first.
    pub fn unfinished_backgrounds(&self) -> &BTreeSet<(ProjectId, TurnId)> {
        &self.backgrounds.unfinished
    }

    /// Checks that no earlier request of a project has the same idempotency key.
    pub fn check_unrepeated(&self, project: &ProjectId, once: Once) -> Result<(), Rejection> {
        let opened = self
            .named_turn(&once.name)
            .map(|turn| (turn.opening.turn, turn.opening.once));
        let waiting = self
            .backgrounds
            .of(project)
            .map(|request| (request.turn, request.once));
        let mut earlier = opened.into_iter().chain(waiting);
        match earlier.find(|(_, other)| other.is_some_and(|other| other.name == once.name)) {
            None => Ok(()),
            Some((turn, other)) if other == Some(once) => Err(Rejection::Repeats(turn)),
            Some((turn, _)) => Err(Rejection::OtherRequest(turn)),
        }
    }

    pub(crate) fn submit(
        &mut self,
        step: &mut Step,
        request: &Background,
        sealed: &[u8],
    ) -> Result<(), Rejection> {
        let (project, unfinished) = (&request.project, &self.backgrounds.unfinished);
        self.check_active(&request.key)?;
        if self.background(project, request.turn).is_some() {
            return Err(Rejection::TurnExists(request.turn));
        }
        if let Some(once) = request.once {
            self.check_unrepeated(project, once)?;
        }
        if let Some(parent) = request.parent
            && self.visible_holding(project, parent).is_none()
        {
            return Err(Rejection::UnknownContext(ContextId(parent)));
        }
        self.check_storage(&request.tenant)?;
        check_room(unfinished.len(), SITE_LIMIT, "background requests")?;
        if self.backgrounds.of(project).count() >= PROJECT_LIMIT {
            return Err(Rejection::ManyBackgrounds {
                limit: PROJECT_LIMIT as u64,
            });
        }

        let request = Background {
            expires_ms: self.expiry_ms(step, &request.tenant),
            ..request.clone()
        };
        step.put_text(&request.tenant, TextId::request(request.turn), sealed);
        step.save(&request);
        self.note_deadline(step, project, request.turn, request.expires_ms);
        self.add_background(request);
        Ok(())
    }

    /// Removes the requests that are among `turns` or follow one of them. Returns how many.
    pub(crate) fn erase_backgrounds(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
        turns: &BTreeSet<TurnId>,
    ) -> u64 {
        let is_erased = |request: &&Background| {
            turns.contains(&request.turn)
                || request.parent.is_some_and(|parent| turns.contains(&parent))
        };
        let erased: Vec<_> = self
            .backgrounds
            .of(project)
            .filter(is_erased)
            .map(|request| request.turn)
            .collect();
        for turn in &erased {
            self.remove_background(step, (project.clone(), *turn));
        }
        erased.len() as u64
    }

    pub(crate) fn remove_background(&mut self, step: &mut Step, name: Name) {
        if let Some(request) = self.backgrounds.all.remove(&name) {
            step.delete(&request);
            if let Some(user) = self.submitter(&request.project, request.turn) {
                let mark = Mark::Submitter(request.project.clone(), request.turn, user);
                self.bulk.delete(step, &mark);
            }
            step.erase_text(TextId::request(request.turn));
            self.drop_request_body(step, &request.project, request.turn);
            self.storage
                .charge(&request.tenant, -OVERHEAD_BYTES - i64::from(request.bytes));
            self.backgrounds.unfinished.remove(&name);
            self.backgrounds
                .by_expiry
                .remove(&(request.expires_ms, name));
        }
    }

    fn add_background(&mut self, request: Background) {
        let name = (request.project.clone(), request.turn);
        self.storage
            .charge(&request.tenant, OVERHEAD_BYTES + i64::from(request.bytes));
        if request.stop.is_none() {
            self.backgrounds.unfinished.insert(name.clone());
        }
        self.backgrounds
            .by_expiry
            .insert((request.expires_ms, name.clone()));
        self.backgrounds.all.insert(name.clone(), request);
        self.claim_attachments(&name.0, name.1);
    }
}

impl Wire for Background {
    const TYPE: u16 = rows::FIRST_TYPE + 21;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Background {
    const IS_CONFIG: bool = false;
    const NAMED_TEXT: Option<fn(&Self) -> rows::NamedText> =
        Some(|row| (row.tenant.clone(), TextId::request(row.turn), row.bytes));

    fn id(&self) -> impl AsRef<[u8]> {
        [
            self.project.as_str().as_bytes(),
            &[0],
            &self.turn.0.to_be_bytes(),
        ]
        .concat()
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.backgrounds.all.values().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.add_background(self);
        Ok(())
    }
}
