//! The replicated state: `apply(entry) -> (replies, changes, audit records)`, the same on every
//! member.
//!
//! Uses `izar-common`, `izar-filter` and `izar-tables`. Pure, except that the last reads from disk:
//! no clock, no randomness, no floating point, no I/O.
//! Only Raft's driver calls `apply`.
//!
//! What `apply` changes is a **feed of rows**. Folding the feed from its beginning gives the whole
//! state, so `izar-disk` only has to write what the feed says. Each thing that is replicated has one
//! file here, with its type, its row and the commands that change it; `tables` lists them all. Those files
//! do not import `sites`, `command` or `tables`, which are built on them.
#![forbid(unsafe_code)]
// The order of a hash map differs between members.
#![deny(clippy::iter_over_hash_type)]

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

use izar_common::clock::Hlc;
use izar_common::id::{Hash, NodeId, ProjectId, SiteId, TenantId, TurnId};
use izar_common::manifest::Manifest;

pub mod acts;
mod administer;
pub mod ageing;
pub mod alerts;
pub mod audit;
mod audit_orders;
pub mod authority;
pub mod background;
pub mod caching;
pub mod calendar;
pub mod command;
pub mod config;
pub mod contexts;
mod dedupe;
pub mod deployments;
pub mod erasures;
mod expiry;
pub mod filters;
pub mod fixture;
pub mod gpus;
pub mod histories;
mod item_kind;
pub mod items;
pub mod kept;
pub mod keys;
pub mod last_backup;
pub mod level;
pub mod master_keys;
pub mod members;
pub mod merkle;
mod migrated;
pub mod models;
pub mod nonces;
pub mod objects;
pub mod options;
mod partner;
pub mod plan;
pub mod policy;
pub mod quota;
pub mod rebirth;
mod references;
mod rejection;
pub mod removals;
pub mod repairs;
pub mod reports;
mod revoked;
pub mod rows;
pub mod safeguards;
pub mod sites;
mod tables;
pub mod tenants;
pub mod text;
pub mod turns;
pub mod usage;

use command::{Batch, Command, Origin, Rejection, Reply};
pub use config::Config;
use dedupe::Origins;
pub use deployments::{Constraints, Deployment, REPLICA_LIMIT};
pub use gpus::GpuRecord;
pub use izar_filter as filter;
use izar_tables as bulk;
pub use keys::{Credential, Key, KeyStatus};
use last_backup::LastBackup;
use level::Program;
pub use models::Model;
pub use plan::{Placement, Plan, Standing};
use rows::{Head, Replicated, Row};
pub use tables::{Described, describe, is_bulk, outline_spans, resident_spans};
pub use tenants::{Project, Tenant};
use turns::{Turn, Turns};

/// The stored rows that one entry removes, so that it takes only milliseconds. A context or an item is
/// never split. Tests need many batches.
const BATCH: usize = if cfg!(test) { 4 } else { 200 };

/// A row that became different: one element of the feed of changes.
///
/// A row's latest change replaces its earlier ones. So a reader that has all changes up to a
/// position needs only the rows that changed after it, however often they did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Index of the log entry that made the change.
    pub position: u64,
    /// Later than the time of every earlier position, whatever the proposers' clocks said.
    pub time: Hlc,
    /// The row's key. A state on disk also reports the entries of its indexes this way.
    pub row: Vec<u8>,
    /// The row's new content as a frame; `None` if the row was deleted.
    pub value: Option<Vec<u8>>,
}

/// The result of one batch.
#[derive(Debug, Default)]
pub struct Applied {
    /// The batch was applied before, or its origin has restarted since: it had no effect.
    pub ignored: bool,
    /// One for each command, in order; none if the batch was ignored.
    pub replies: Vec<Reply>,
    pub changes: Vec<Change>,
    pub texts: Vec<text::TextChange>,
    pub audit: audit::Frames,
    /// Something happened that the link to the other site, or a client, is waiting for.
    pub wakes_link: bool,
}

/// The changes of all entries up to `applied` since the last write.
#[derive(Debug, Default)]
pub struct Write {
    pub applied: u64,
    pub changes: Vec<Change>,
    /// Audit records.
    pub audit: audit::Frames,
}

/// A fingerprint of the state at an index of the log. It is the same on all members that have
/// applied the log up to there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest {
    pub applied: u64,
    pub hash: Hash,
}

/// Everything that is replicated. What grows without bound is in `bulk`, and the rest is in memory.
#[derive(Debug)]
pub struct State {
    head: Head,
    /// Its rows alone; [`State::config_snapshot`] adds what is computed from them.
    config: Config,
    /// What runs on each controller.
    programs: BTreeMap<NodeId, Program>,
    last_backup: Option<LastBackup>,
    histories: histories::Histories,
    turns: Turns,
    ledger: usage::Ledger,
    meters: quota::Meters,
    nonces: nonces::Nonces,
    contexts: contexts::Contexts,
    bulk: bulk::Bulk,
    epochs: BTreeMap<TenantId, caching::Epoch>,
    backgrounds: background::Backgrounds,
    items: items::Items,
    objects: objects::Objects,
    sites: sites::Sites,
    alerts: alerts::Alerts,
    ageing: ageing::Ageing,
    origins: Origins,
    /// Index of the last entry that was applied. Not part of the rows: the store keeps it.
    applied: u64,
}

impl State {
    /// The state every site begins with: one tenant and one project, both named `default`.
    pub fn new(site: SiteId) -> Self {
        let tenant = Tenant::new(TenantId::new(tenants::DEFAULT).expect("a valid name"));
        let project = Project::new(
            ProjectId::new(tenants::DEFAULT).expect("a valid name"),
            tenant.id.clone(),
        );
        Self {
            head: Head::new(site),
            config: Config {
                tenants: BTreeMap::from([(tenant.id.clone(), tenant)]),
                projects: BTreeMap::from([(project.id.clone(), project)]),
                ..Config::default()
            },
            programs: BTreeMap::new(),
            last_backup: None,
            histories: histories::Histories::default(),
            turns: Turns::default(),
            ledger: usage::Ledger::default(),
            meters: quota::Meters::default(),
            nonces: nonces::Nonces::default(),
            contexts: contexts::Contexts::default(),
            bulk: bulk::Bulk::default(),
            epochs: BTreeMap::new(),
            backgrounds: background::Backgrounds::default(),
            items: items::Items::default(),
            objects: objects::Objects::default(),
            sites: sites::Sites::default(),
            alerts: alerts::Alerts::default(),
            ageing: ageing::Ageing::default(),
            origins: Origins::default(),
            applied: 0,
        }
    }

    /// Applies the batch of the entry at `index`.
    ///
    /// Panics if an index does not follow the last one: entries come in order, each once.
    pub fn apply(&mut self, index: u64, batch: &Batch) -> Applied {
        self.pass(index);
        let mut step = Step::new(index, batch.at, self.head.latest);

        let admitted = self.origins.admit(batch);
        if let Some(proposer) = self.origins.get(&batch.origin.node) {
            step.save(proposer);
        }
        if !admitted {
            step.applied.ignored = true;
            self.note_ignored(&mut step, batch);
            return step.applied;
        }

        self.head.latest = step.time;
        step.moves = self.lives().map(|_| Vec::new());
        step.applied.reserve(batch.commands.len());
        for command in &batch.commands {
            let reply = match self.run(&mut step, &batch.origin, command) {
                Ok(()) => Reply::Done,
                Err(rejection) => Reply::Rejected(rejection),
            };
            step.applied.replies.push(reply);
        }
        self.advance_feeds(&mut step);
        if step.config_changed {
            self.head.config_index = index;
        }
        step.save(&self.head);
        for (key, value) in self.bulk.finish(index) {
            step.push(key, value);
        }
        step.applied
    }

    /// A copy with only the tenants, the projects and the bulk rows, for long reads without the lock. It
    /// costs as much as the changes that are not durable yet.
    pub fn detached(&self) -> Self {
        let mut copy = Self::new(self.site().clone());
        copy.head = self.head.clone();
        copy.config.tenants = self.config.tenants.clone();
        copy.config.projects = self.config.projects.clone();
        copy.ageing = self.ageing.clone();
        copy.bulk = self.bulk.clone();
        copy.applied = self.applied;
        copy
    }

    /// The bulk rows and their indexes, for the store.
    pub fn bulk(&mut self) -> &mut bulk::Bulk {
        &mut self.bulk
    }

    /// Passes over an entry without a batch (each new leader writes one).
    pub fn pass(&mut self, index: u64) {
        assert_eq!(index, self.applied + 1, "entries are applied in order");
        self.applied = index;
    }

    fn run(
        &mut self,
        step: &mut Step,
        proposer: &Origin,
        command: &Command,
    ) -> Result<(), Rejection> {
        let earlier_texts = step.applied.texts.len();
        let result = self.dispatch(step, proposer, command);
        if command.has_text() {
            self.head.last_text = step.index;
            self.note_discarded(step, command, earlier_texts, result.as_ref().err());
        }
        result?;
        if let Some(subject) = sites::decisions::Subject::of(command) {
            self.decide(step, subject);
        }
        Ok(())
    }

    fn dispatch(
        &mut self,
        step: &mut Step,
        proposer: &Origin,
        command: &Command,
    ) -> Result<(), Rejection> {
        match command {
            Command::CreateKey(key) => self.create_key(step, key),
            Command::RevokeKey(id) => self.revoke_key(step, id),
            Command::DeleteKey(id) => self.delete_key(step, id),
            Command::RehashKey {
                key,
                secret_hash,
                pepper,
            } => self.rehash_key(step, key, *secret_hash, *pepper),
            Command::SetPolicy { key, policy } => self.set_policy(step, key, policy),
            Command::AddSecret { key, sealed } => self.add_secret(step, key, sealed),
            Command::RetireSecret(key) => self.retire_secret(step, key),
            Command::CountRequest(request) => self.count_request(step, request),
            Command::AppendTurn {
                turn,
                outcome,
                sealed,
            } => self.append_turn(step, *turn, outcome, sealed),
            Command::Erase { project, turn } => self.erase(step, project, *turn),
            Command::RepeatErasures(erasures) => {
                self.repeat_erasures(step, erasures);
                Ok(())
            }
            Command::ImportExchanges(all) => self.import_exchanges(step, &[], all),
            Command::Erasures(order) => self.run_erasure_order(step, order),
            Command::Submit { request, sealed } => self.submit(step, request, sealed),
            Command::StopBackground {
                project,
                turn,
                stop,
            } => {
                self.stop_background(step, (project.clone(), *turn), stop);
                Ok(())
            }
            Command::Ageing(order) => {
                self.run_ageing_order(step, order);
                Ok(())
            }
            Command::Administer { call, effect } => {
                self.administer(step, proposer, call, effect, None)
            }
            Command::Authorized {
                authority,
                now_ms,
                command,
            } => self.run_authorized(step, proposer, authority, *now_ms, command),
            Command::Expire => {
                self.expire(step);
                Ok(())
            }
            Command::PutTenant(tenant) => self.put_tenant(step, tenant),
            Command::PutProject(project) => self.put_project(step, project),
            Command::PutFilter(filter) => self.put_filter(step, filter),
            Command::RemoveFilter(project) => self.remove_filter(step, project),
            Command::RegisterModel(manifest) => self.register_model(step, manifest),
            Command::RemoveModel(revision) => self.remove_model(step, *revision),
            Command::Deploy(deployment) => self.deploy(step, deployment),
            Command::Redeploy { was, deployment } => self.redeploy(step, was, deployment),
            Command::Undeploy(id) => self.undeploy(step, id),
            Command::SetAlias { alias, deployment } => {
                self.set_alias(step, alias, deployment.as_ref())
            }
            Command::SetStanding { agent, standing } => self.set_standing(step, agent, *standing),
            Command::SetPlan { based_on, plan } => self.set_plan(step, *based_on, plan),
            Command::OpenTurn(opening) => self.open_turn(step, opening),
            Command::CloseTurn { turn, outcome } => self.end_turn(step, proposer, *turn, outcome),
            Command::ResumeTurn { turn, key, origin } => self.resume_turn(step, *turn, key, origin),
            Command::AdoptTurn(opening) => self.adopt_turn(step, opening),
            Command::Items(order) => self.change_items(step, order),
            Command::Objects(order) => self.change_objects(step, order),
            Command::Sites(order) => self.run_order(step, order),
            Command::Alerts(order) => self.change_alerts(step, order),
            Command::Audit(order) => self.run_audit_order(step, order),
            Command::CloseOrphans {
                node,
                before_incarnation,
            } => self.close_orphans(step, node, *before_incarnation),
            Command::HoldGpu {
                agent,
                hold,
                fell_ms,
            } => self.hold_gpu(step, agent, hold, *fell_ms),
            Command::ReleaseGpu {
                gpu,
                reason,
                operator,
            } => self.release_gpu(step, gpu, reason, *operator),
            Command::OrderRepair {
                agent,
                action,
                gpus,
            } => self.order_repair(step, agent, *action, gpus),
            Command::EndRepair {
                id,
                outcome,
                reason,
            } => self.end_repair(step, *id, *outcome, reason),
            Command::RevokeCertificates(revocation) => self.revoke_certificates(step, revocation),
            Command::Readmit { node } => {
                step.save(self.origins.readmit(node));
                self.audit(step, audit::Event::MemberReadmitted { node: node.clone() });
                Ok(())
            }
            Command::History(order) => {
                self.change_history(step, order);
                Ok(())
            }
            Command::NoteBackup(backup) => {
                self.note_backup(step, backup);
                Ok(())
            }
            Command::ReportProgram { program, members } => {
                self.report_program(step, &proposer.node, program, members);
                Ok(())
            }
            Command::PurgeLog { through } => {
                self.head.purged = self.head.purged.max((*through).min(step.index));
                self.head.compacted = self.head.compacted.max(self.head.purged);
                Ok(())
            }
            Command::CompactLog { through } => {
                self.head.compacted = self.head.compacted.max((*through).min(step.index));
                Ok(())
            }
            Command::SetOptions { was, new } => self.set_options(step, was, new),
            Command::SetNote { key, note } => self.set_note(step, key, note),
            Command::Remove(removal) => {
                self.store_removal(step, removal.clone(), true);
                Ok(())
            }
            Command::SetAsleep { deployment, asleep } => {
                self.set_asleep(step, deployment, *asleep);
                Ok(())
            }
            Command::UpdateMasterKeys(update) => {
                self.update_master_keys(step, update);
                Ok(())
            }
            Command::ResealSecrets(all) => {
                all.iter().for_each(|one| self.reseal_secret(step, one));
                Ok(())
            }
            Command::SetMembers(new) => self.set_members(step, new),
            Command::ClearCache(tenant) => self.clear_cache(step, tenant.as_ref()),
            Command::SetSafeguards(new) => {
                self.store_safeguards(step, new.clone());
                Ok(())
            }
        }
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied
    }
    /// Index through which the log is on every voter's disk.
    pub fn compacted(&self) -> u64 {
        self.head.compacted
    }
    /// The latest time in the feed of changes.
    pub fn latest(&self) -> Hlc {
        self.head.latest
    }
    /// The newest start of a controller that the state has a batch from; 0 if it has none.
    pub fn starts_of(&self, node: &NodeId) -> u64 {
        self.origins.get(node).map_or(0, |seen| seen.incarnation)
    }
    /// How often the cluster was rebuilt, from 1.
    pub fn incarnation(&self) -> u64 {
        self.head.incarnation
    }
    /// The manifests of all registered models, by revision.
    pub fn manifests(&self) -> impl Iterator<Item = (&Hash, &Manifest)> {
        let models = self.config.models.iter();
        models.map(|(revision, model)| (revision, &model.manifest))
    }
    pub fn site(&self) -> &SiteId {
        &self.head.site
    }
    /// Index of the entry that last changed the configuration.
    pub fn config_index(&self) -> u64 {
        self.head.config_index
    }
    /// Open turns and the newest closed ones, oldest first (ids sort by time).
    pub fn turns(&self) -> impl DoubleEndedIterator<Item = &Turn> {
        self.turns.iter().map(|remembered| &remembered.turn)
    }
    /// A turn of either site.
    pub fn turn(&self, id: &TurnId) -> Option<&Turn> {
        let turns = if self.is_own_turn(id) {
            &self.turns
        } else {
            &self.sites.turns
        };
        turns.get(id).map(|remembered| &remembered.turn)
    }

    /// Whether this site has a record of a turn, unless it broke off here and the partner finished it.
    pub fn is_own_turn(&self, id: &TurnId) -> bool {
        let has_moved = || {
            self.sites
                .turns
                .get(id)
                .is_some_and(|theirs| theirs.turn.is_finished())
        };
        self.turns
            .get(id)
            .is_some_and(|own| own.turn.closed.is_none() || own.turn.is_finished() || !has_moved())
    }

    /// The turn that a request with this idempotency key opened, at either site.
    pub fn named_turn(&self, name: &Hash) -> Option<&Turn> {
        let first = self
            .turns
            .named(name)
            .or_else(|| self.sites.turns.named(name))?;
        let continued = self.turn(&first.opening.turn);
        continued
            .filter(|turn| turn.opening.once == first.opening.once)
            .or(Some(first))
    }
    pub fn open_turns(&self) -> usize {
        self.turns.open_count()
    }
    /// How many open turns a controller has.
    pub fn open_turns_of(&self, node: &NodeId) -> usize {
        self.turns.orphans(node, u64::MAX).len()
    }
}

/// Refuses one more of `what` if there are `limit` already.
fn check_room(count: usize, limit: usize, what: &str) -> Result<(), Rejection> {
    if count < limit {
        Ok(())
    } else {
        Err(Rejection::Full {
            what: what.into(),
            limit: limit as u64,
        })
    }
}

impl Applied {
    /// Makes room for what the commands of turns produce, so that the lock is not held for copying.
    fn reserve(&mut self, commands: usize) {
        self.replies.reserve(commands);
        self.changes.reserve(8 * commands);
        self.audit.reserve(commands);
    }
}

/// What is collected while one batch is applied.
struct Step {
    /// The proposer's time of day.
    at: Hlc,
    index: u64,
    /// The time of this step's changes.
    time: Hlc,
    config_changed: bool,
    /// What is left of [`BATCH`] for erasures.
    budget: usize,
    /// Changes to the feeds for the other site; `None` without a partner.
    moves: Option<Vec<sites::feed::Move>>,
    applied: Applied,
}

impl Step {
    /// `latest` is the time of the changes before.
    fn new(index: u64, at: Hlc, latest: Hlc) -> Self {
        Self {
            at,
            index,
            // A proposer's clock may be behind those of others.
            time: at.max(Hlc(latest.0 + 1)),
            config_changed: false,
            budget: BATCH,
            moves: None,
            applied: Applied::default(),
        }
    }

    fn spend(&mut self, rows: usize) {
        self.budget = self.budget.saturating_sub(rows);
    }

    /// Puts a new or changed row into the feed.
    fn save<T: Replicated>(&mut self, item: &T) {
        let Row { key, value } = Row::of(item);
        self.change::<T>(key, Some(value));
    }

    /// Puts the deletion of a row into the feed.
    fn delete<T: Replicated>(&mut self, item: &T) {
        self.change::<T>(rows::key(item), None);
    }

    fn change<T: Replicated>(&mut self, row: Vec<u8>, value: Option<Vec<u8>>) {
        self.config_changed |= T::IS_CONFIG;
        self.push(row, value);
    }

    fn push(&mut self, row: Vec<u8>, value: Option<Vec<u8>>) {
        self.applied.changes.push(Change {
            position: self.index,
            time: self.time,
            row,
            value,
        });
    }
}

impl<T: Replicated> bulk::Journal<T> for Step {
    fn saved(&mut self, item: &T) -> (bulk::Key, bytes::Bytes) {
        let Row { key, value } = Row::of(item);
        self.change::<T>(key.clone(), Some(value.clone()));
        (bulk::Key(key), value.into())
    }

    fn deleted(&mut self, item: &T) -> bulk::Key {
        self.delete(item);
        bulk::Key(rows::key(item))
    }
}

/// The state for readers. Only the Raft applier writes it, for microseconds at a time; never hold
/// it over an await.
#[derive(Debug, Clone)]
pub struct Shared(Arc<RwLock<State>>);

impl Shared {
    pub fn new(state: State) -> Self {
        Self(Arc::new(RwLock::new(state)))
    }
    /// Lets `look` see the state at one moment. Keep it short: no entry is applied meanwhile.
    pub fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.0.read().expect("no panic while the state is held"))
    }
    /// The newest turns that `wanted` picks, newest first, `limit` at most.
    pub fn turns(&self, limit: usize, wanted: impl Fn(&Turn) -> bool) -> Vec<Turn> {
        self.read(|state| {
            state
                .turns()
                .rev()
                .filter(|turn| wanted(turn))
                .take(limit)
                .cloned()
                .collect()
        })
    }
    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.read(State::applied)
    }
    /// Reads every row under the lock, so it is only for tests.
    pub fn digest(&self) -> Digest {
        self.read(State::digest)
    }
    pub fn write<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.0.write().expect("no panic while the state is held"))
    }
}

#[cfg(test)]
pub(crate) mod tests;

// `izar-disk` shares a file of these tests.
#[cfg(test)]
extern crate self as izar_state;
