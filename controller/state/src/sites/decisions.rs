//! What operators decide, with a version for each field, so that changes at two sites can be merged.
//!
//! The last writer of a field wins; a field that nobody has changed loses against any other. Revoking
//! or deleting a key and retiring a secret are final. Tombstones are never dropped: they are small and
//! only operators create them, and so no backup is too old and no clock too wrong.

mod deployments;
mod display_names;
mod fields;
mod secrets;

use std::collections::BTreeMap;

use izar_common::blob;
use izar_common::clock::Hlc;
use izar_common::id::{DeploymentId, Hash, HoldId, KeyId, ProjectId, SiteId};
use izar_common::wire::{Tagged, Wire, level};
use serde::{Deserialize, Serialize};

use crate::State;
use crate::access::controls::{Access, Guard};
use crate::access::filters::Filter;
use crate::access::keys::{Credential, Key};
use crate::access::safeguards::Safeguards;
use crate::access::tenants::{Project, Tenant};
use crate::audit::{LegalHold, TextKey};
use crate::base::journal::Step;
pub use crate::base::names::{Carried, Conflict, Subject};
use crate::base::names::{Name, Named, Removal};
use crate::base::rows::{self, Replicated};
use crate::deployments::models::Model;
use crate::deployments::options::Options;
use crate::deployments::routes::Route;
use crate::deployments::{Alias, Deployment};
use crate::partner::bugs::Bug;
use fields::{Stamps, Version};

/// A setting and the versions of its fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    setting: Setting,
    stamps: Stamps,
    /// Every secret that a key pair has had, by the hash of its first sealed form.
    secrets: BTreeMap<Hash, Secret>,
}

/// The value of a subject. `None` is a tombstone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Setting {
    Tenant(Box<Tenant>),
    Project(Box<Project>),
    Key(KeyId, Option<Box<Key>>),
    /// A removed model stays in use as long as a deployment from the other site needs it.
    Model {
        model: Box<Model>,
        is_removed: bool,
    },
    Deployment(DeploymentId, Option<Box<Deployment>>),
    Alias(DeploymentId, Option<DeploymentId>),
    Filter(ProjectId, Option<Box<Filter>>),
    Hold(HoldId, Option<Box<LegalHold>>),
    /// It is only ever resealed, and its tombstone is final.
    TextKey(Hash, Option<Box<TextKey>>),
    Options(DeploymentId, Tagged<Options>),
    Safeguards(Tagged<Safeguards>),
    Removal(Removal, bool),
    Carried(Carried, Vec<u8>),
    Guard(ProjectId, Option<Tagged<Guard>>),
    Provider(ProjectId, String, Option<Tagged<Access>>),
    Route(DeploymentId, Option<Tagged<Route>>),
    DisplayName(Named, Option<String>),
    /// From feature level 4 on, these two succeed `Deployment` and `Options` (`deployments`).
    DeploymentFields {
        deployment: Box<Deployment>,
        is_removed: bool,
    },
    OptionFields(DeploymentId, Tagged<Options>),
}

/// The greater one wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Secret {
    Valid { added: Hlc, sealed: Vec<u8> },
    Retired,
}

impl Decision {
    /// The feature level that a reader needs.
    pub fn level(&self) -> u16 {
        match &self.setting {
            Setting::Deployment(_, Some(deployment)) => deployment.engine.level(),
            Setting::Filter(_, Some(filter)) => filter.level(),
            Setting::Project(project) => project.policy.level(),
            Setting::Key(_, Some(key)) => key.policy.level(),
            Setting::Options(_, options) => options.level(),
            Setting::DeploymentFields { deployment, .. } => {
                deployment.engine.level().max(level::FOURTH)
            }
            Setting::Route(_, Some(route)) => route.level(),
            Setting::OptionFields(_, options) => options.level().max(level::FOURTH),
            Setting::Safeguards(safeguards) => safeguards.level(),
            Setting::TextKey(..) if self.stamps != Stamps::default() => level::SECOND,
            _ => self.subject().level(),
        }
    }

    /// What a new setting is compared with to find the fields that an operator has chosen.
    fn before(new: &Setting) -> Self {
        let setting = match new {
            Setting::Tenant(tenant) => Setting::Tenant(Tenant::new(tenant.id.clone()).into()),
            Setting::Project(project) => {
                Setting::Project(Project::new(project.id.clone(), project.tenant.clone()).into())
            }
            // Its id is random, so only one site creates it.
            Setting::Key(..) | Setting::TextKey(..) => new.clone(),
            Setting::Model { model, .. } => Setting::Model {
                model: model.clone(),
                is_removed: true,
            },
            Setting::Deployment(id, _) => Setting::Deployment(id.clone(), None),
            Setting::DeploymentFields { deployment, .. } => {
                Setting::Deployment(deployment.id.clone(), None)
            }
            Setting::Alias(id, _) => Setting::Alias(id.clone(), None),
            Setting::Filter(id, _) => Setting::Filter(id.clone(), None),
            Setting::Hold(id, _) => Setting::Hold(id.clone(), None),
            Setting::Options(id, _) | Setting::OptionFields(id, _) => {
                Setting::Options(id.clone(), Tagged::default())
            }
            Setting::Safeguards(_) => Setting::Safeguards(Tagged::default()),
            Setting::Removal(removal, _) => Setting::Removal(removal.clone(), false),
            Setting::Carried(id, _) => Setting::Carried(id.clone(), Vec::new()),
            Setting::Guard(id, _) => Setting::Guard(id.clone(), None),
            Setting::Provider(id, name, _) => Setting::Provider(id.clone(), name.clone(), None),
            Setting::Route(id, _) => Setting::Route(id.clone(), None),
            Setting::DisplayName(of, _) => Setting::DisplayName(of.clone(), None),
        };
        Self {
            setting,
            stamps: Stamps::default(),
            secrets: BTreeMap::new(),
        }
    }

    fn subject(&self) -> Subject {
        match &self.setting {
            Setting::Tenant(tenant) => Subject::Tenant(tenant.id.clone()),
            Setting::Project(project) => Subject::Project(project.id.clone()),
            Setting::Key(id, _) => Subject::Key(id.clone()),
            Setting::Model { model, .. } => Subject::Model(model.revision),
            Setting::Deployment(id, _) => Subject::Deployment(id.clone()),
            Setting::DeploymentFields { deployment, .. } => {
                Subject::Deployment(deployment.id.clone())
            }
            Setting::Alias(id, _) => Subject::Alias(id.clone()),
            Setting::Filter(id, _) => Subject::Filter(id.clone()),
            Setting::Hold(id, _) => Subject::Hold(id.clone()),
            Setting::TextKey(id, _) => Subject::TextKey(*id),
            Setting::Options(id, _) | Setting::OptionFields(id, _) => Subject::Options(id.clone()),
            Setting::Safeguards(_) => Subject::Safeguards,
            Setting::Removal(removal, _) => Subject::Removal(removal.clone()),
            Setting::Carried(id, _) => Subject::Carried(id.clone()),
            Setting::Guard(id, _) => Subject::Guard(id.clone()),
            Setting::Provider(id, name, _) => Subject::Provider(id.clone(), name.clone()),
            Setting::Route(id, _) => Subject::Route(id.clone()),
            Setting::DisplayName(of, _) => Subject::DisplayName(of.clone()),
        }
    }

    pub(super) fn is_tombstone(&self) -> bool {
        matches!(
            self.setting,
            Setting::Key(_, None)
                | Setting::Deployment(_, None)
                | Setting::DeploymentFields {
                    is_removed: true,
                    ..
                }
                | Setting::Alias(_, None)
                | Setting::Filter(_, None)
                | Setting::Hold(_, None)
                | Setting::TextKey(_, None)
                | Setting::Guard(_, None)
                | Setting::Provider(_, _, None)
                | Setting::Route(_, None)
                | Setting::DisplayName(_, None)
        )
    }

    pub(crate) fn text_key(&self) -> Option<&TextKey> {
        match &self.setting {
            Setting::TextKey(_, key) => key.as_deref(),
            _ => None,
        }
    }

    /// Whether it takes a credential away.
    fn withdraws(&self) -> bool {
        let Setting::Key(_, key) = &self.setting else {
            return false;
        };
        key.as_ref()
            .is_none_or(|key| key.status == crate::access::keys::KeyStatus::Revoked)
            || self
                .secrets
                .values()
                .any(|secret| *secret == Secret::Retired)
    }

    /// Takes a change that was made at this site.
    fn change(&mut self, new: &Setting, time: Hlc, site: &SiteId) {
        let new = &self.setting.in_same_form(new);
        self.stamps.change(
            &mut self.setting,
            new,
            Version {
                time,
                site: site.clone(),
            },
        );
        if let Setting::Key(_, Some(key)) = new
            && let Credential::Pair { secrets } = &key.credential
        {
            for secret in self.secrets.values_mut() {
                if matches!(secret, Secret::Valid { sealed, .. } if !secrets.contains(sealed)) {
                    *secret = Secret::Retired;
                }
            }
            for sealed in secrets.iter().cloned() {
                if self.has_secret(&sealed) {
                    continue;
                }
                self.secrets
                    .entry(blob::hash(&sealed))
                    .or_insert(Secret::Valid {
                        added: time,
                        sealed,
                    });
            }
        }
        self.merge_unversioned(new);
    }

    /// Merges another decision about the same subject. Returns the values that lost against a change
    /// whose site had not seen them.
    pub fn merge(&mut self, other: &Self) -> Vec<Conflict> {
        let mut other = other.clone();
        self.align(&mut other);
        if Bug::KeyMergedWhole.is_planted()
            && matches!(other.setting, Setting::Key(..))
            && other.latest() > self.latest()
        {
            *self = other.clone();
        }
        let conflicts = self
            .stamps
            .merge(&mut self.setting, &other.setting, &other.stamps);
        for (hash, theirs) in &other.secrets {
            if self.secrets.get(hash) < Some(theirs) || Bug::RetiredSecretReturns.is_planted() {
                self.secrets.insert(*hash, theirs.clone());
            }
        }
        self.merge_unversioned(&other.setting);
        conflicts
    }

    /// Merges what only moves in one direction, and therefore needs no version.
    fn merge_unversioned(&mut self, other: &Setting) {
        match (&mut self.setting, other) {
            (Setting::Model { model, .. }, Setting::Model { model: theirs, .. }) => {
                model.registered = model.registered.min(theirs.registered)
            }
            (Setting::Key(_, Some(key)), Setting::Key(_, Some(theirs))) => {
                key.status = key.status.max(theirs.status);
                if let Credential::Pair { secrets } = &mut key.credential {
                    let mut valid: Vec<_> =
                        self.secrets.values().filter_map(Secret::valid).collect();
                    valid.sort_unstable();
                    *secrets = valid
                        .into_iter()
                        .map(|(_, sealed)| sealed.to_vec())
                        .collect();
                }
            }
            (Setting::Key(id, _), _) => *self = Self::before(&Setting::Key(id.clone(), None)),
            (Setting::TextKey(_, key), Setting::TextKey(_, None)) => {
                *key = None;
                self.stamps = Stamps::default();
            }
            _ => {}
        }
    }

    /// Its newest version.
    fn latest(&self) -> Hlc {
        let added = self
            .secrets
            .values()
            .filter_map(Secret::valid)
            .map(|(added, _)| added);
        added.fold(self.stamps.latest(), Hlc::max)
    }
}

impl Secret {
    fn valid(&self) -> Option<(Hlc, &[u8])> {
        match self {
            Self::Valid { added, sealed } => Some((*added, sealed)),
            Self::Retired => None,
        }
    }
}

impl State {
    /// The keys whose revocation, or retired secret, the partner may not know.
    pub fn pending_revocations(&self) -> impl Iterator<Item = &KeyId> {
        self.queued_variant("Decision").filter_map(|name| {
            let Name::Decision(subject) = name else {
                return None;
            };
            match self.sites.decisions.get_key_value(&subject)? {
                (Subject::Key(id), decision) if decision.withdraws() => Some(id),
                _ => None,
            }
        })
    }

    /// Whether the cluster has no safeguards yet, and nobody can depend on their absence: it was not
    /// restored, and has never had a key.
    pub fn is_new(&self) -> bool {
        self.config.safeguards.is_none() && self.incarnation() == 1 && !self.has_had_keys()
    }

    /// Whether either site has ever created a key. A deleted one leaves a tombstone.
    fn has_had_keys(&self) -> bool {
        let mut subjects = self.sites.decisions.keys();
        !self.config.keys.is_empty() || subjects.any(|subject| matches!(subject, Subject::Key(_)))
    }

    /// Gives a version to what a successful command has changed, and sends it to the partner.
    pub(crate) fn decide(&mut self, step: &mut Step, subject: Subject) {
        if let Some(new) = self.setting(&subject) {
            self.decide_on(step, subject, new);
        }
    }

    fn decide_on(&mut self, step: &mut Step, subject: Subject, new: Setting) {
        let time = match Bug::VersionFromClock.is_planted() {
            true => step.at,
            false => self
                .ageing
                .plausible(step.at)
                .max(Hlc(self.head.version.0 + 1)),
        };
        self.head.version = time;

        let old = self.sites.decisions.get(&subject);
        let mut decision = old.cloned().unwrap_or_else(|| Decision::before(&new));
        if self.usable_level() >= level::FOURTH && decision.setting != new {
            decision.split();
        }
        decision.change(&new, time, &self.head.site);
        if old != Some(&decision) {
            step.send(Name::Decision(subject));
            self.enact(step, decision);
        }
    }

    /// For a drill: writes the tombstone of an alias that never existed, without sending it.
    pub(super) fn withhold_row(&mut self, step: &mut Step) {
        let alias =
            DeploymentId::new(&format!("izar-drill-{}", step.time.0)).expect("a valid name");
        self.enact(step, Decision::before(&Setting::Alias(alias, None)));
    }

    pub(super) fn merge_decision(&mut self, step: &mut Step, theirs: &Decision) {
        if !Bug::MergedVersionIgnored.is_planted() {
            self.head.version = self.head.version.max(theirs.latest());
        }
        let subject = theirs.subject();
        let old = self.sites.decisions.get(&subject);
        let mut merged = old.unwrap_or(theirs).clone();
        let conflicts = merged.merge(theirs);
        if merged != *theirs {
            step.send(Name::Decision(subject.clone()));
        }
        if old != Some(&merged) {
            self.enact(step, merged);
        }

        for conflict in conflicts {
            self.record_conflict(step, subject.clone(), conflict);
        }
    }

    /// The value of a subject in the configuration.
    fn setting(&self, subject: &Subject) -> Option<Setting> {
        let config = &self.config;
        Some(match subject {
            Subject::Tenant(id) => Setting::Tenant(config.tenants.get(id)?.clone().into()),
            Subject::Project(id) => Setting::Project(config.projects.get(id)?.clone().into()),
            Subject::Key(id) => {
                Setting::Key(id.clone(), config.keys.get(id).cloned().map(Box::new))
            }
            Subject::Model(revision) => {
                let registered = config.models.get(revision);
                let model = registered.or_else(|| Some(self.decided_model(*revision)?.0))?;
                Setting::Model {
                    model: model.clone().into(),
                    is_removed: registered.is_none(),
                }
            }
            Subject::Deployment(id) => Setting::Deployment(
                id.clone(),
                config.deployments.get(id).cloned().map(Box::new),
            ),
            Subject::Options(id) => Setting::Options(id.clone(), config.options_of(id)),
            Subject::Safeguards => Setting::Safeguards(config.safeguards.clone()?),
            Subject::Removal(removal) => {
                Setting::Removal(removal.clone(), config.removals.contains(removal))
            }
            Subject::Carried(id) => Setting::Carried(id.clone(), self.carried(id)?.to_vec()),
            Subject::Alias(id) => Setting::Alias(id.clone(), config.aliases.get(id).cloned()),
            Subject::Route(id) => Setting::Route(id.clone(), config.routes.get(id).cloned()),
            Subject::DisplayName(of) => {
                Setting::DisplayName(of.clone(), self.display_name(of).map(str::to_owned))
            }
            Subject::Guard(id) => {
                Setting::Guard(id.clone(), config.guard_of(id).cloned().map(Tagged))
            }
            Subject::Provider(id, name) => {
                let access = config.access_of(id, name).cloned().map(Tagged);
                Setting::Provider(id.clone(), name.clone(), access)
            }
            Subject::Filter(id) => {
                Setting::Filter(id.clone(), config.filters.get(id).cloned().map(Box::new))
            }
            Subject::Hold(id) => {
                Setting::Hold(id.clone(), config.holds.get(id).cloned().map(Box::new))
            }
            Subject::TextKey(id) => {
                Setting::TextKey(*id, config.text_keys.get(id).cloned().map(Box::new))
            }
        })
    }

    /// A model, and whether it was removed.
    fn decided_model(&self, revision: Hash) -> Option<(&Model, bool)> {
        match &self.sites.decisions.get(&Subject::Model(revision))?.setting {
            Setting::Model { model, is_removed } => Some((model, *is_removed)),
            _ => None,
        }
    }

    /// Stores a decision, and makes the configuration agree with it.
    fn enact(&mut self, step: &mut Step, decision: Decision) {
        step.save(&decision);
        let setting = decision.setting.clone();
        let old = self.sites.decisions.insert(decision.subject(), decision);
        let both = || old.iter().map(|old| &old.setting).chain([&setting]);
        let revisions: Vec<_> = both().flat_map(Setting::revisions).collect();
        let targets: Vec<_> = both().flat_map(Setting::targets).collect();

        let config = &mut self.config;
        match setting {
            Setting::Tenant(tenant) => {
                set(step, &mut config.tenants, tenant.id.clone(), Some(tenant))
            }
            Setting::Project(project) => set(
                step,
                &mut config.projects,
                project.id.clone(),
                Some(project),
            ),
            Setting::Key(id, key) => {
                if key.is_none() {
                    self.meters.forget(step, &id);
                }
                set(step, &mut config.keys, id, key);
            }
            Setting::Filter(id, filter) => set(step, &mut config.filters, id, filter),
            Setting::Guard(id, guard) => config.controls.store_guard(step, id, guard),
            Setting::Provider(id, name, access) => {
                config.controls.store_access(step, id, name, access)
            }
            Setting::Route(id, route) => config.store_route(step, id, route),
            Setting::Hold(id, hold) => set(step, &mut config.holds, id, hold),
            Setting::TextKey(id, key) => set(step, &mut config.text_keys, id, key),
            Setting::Model { model, .. } => self.enact_model(step, model.revision),
            // The decision is its only row.
            Setting::Carried(..) | Setting::DisplayName(..) => {}
            Setting::Safeguards(safeguards) => self.config.store_safeguards(step, safeguards),
            Setting::Removal(removal, is_removed) => {
                self.config.store_removal(step, removal, is_removed)
            }
            Setting::Deployment(id, deployment) => {
                set(step, &mut config.deployments, id.clone(), deployment);
                config.bound_scaled(step, &id);
            }
            Setting::DeploymentFields { deployment, .. } => {
                self.enact_deployment(step, &deployment.id)
            }
            Setting::Options(id, _) | Setting::OptionFields(id, _) => self.enact_options(step, &id),
            Setting::Alias(alias, Some(deployment)) => {
                config.aliases.insert(alias.clone(), deployment.clone());
                step.save(&Alias { alias, deployment });
            }
            Setting::Alias(alias, None) => {
                if let Some(deployment) = config.aliases.remove(&alias) {
                    step.delete(&Alias { alias, deployment });
                }
            }
        }

        // What was removed stays for as long as something refers to it.
        for id in targets {
            self.enact_deployment(step, &id);
        }
        for revision in revisions {
            self.enact_model(step, revision);
        }
    }

    fn enact_model(&mut self, step: &mut Step, revision: Hash) {
        let is_deployed = self
            .config
            .deployments
            .values()
            .any(|deployment| deployment.uses(revision));
        if let Some((model, is_removed)) = self.decided_model(revision) {
            let model = (is_deployed || !is_removed).then(|| model.clone().into());
            set(step, &mut self.config.models, revision, model);
        }
    }
}

/// Changes or deletes a row of the configuration.
fn set<K: Ord, T: Replicated + PartialEq>(
    step: &mut Step,
    all: &mut BTreeMap<K, T>,
    id: K,
    new: Option<Box<T>>,
) {
    match new {
        Some(new) if all.get(&id) == Some(&new) => {}
        Some(new) => {
            step.save(&*new);
            all.insert(id, *new);
        }
        None => all.remove(&id).iter().for_each(|old| step.delete(old)),
    }
}

impl Wire for Decision {
    const TYPE: u16 = rows::FIRST_TYPE + 23;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Decision {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(&self.subject())
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        rows::sorted(state.sites.decisions.values()).for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.sites.decisions.insert(self.subject(), self);
        Ok(())
    }
}
