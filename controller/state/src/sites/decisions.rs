//! Decisions: the settings that operators change. Each field is a last-writer-wins register with its own version, so
//! that changes at two sites can be merged.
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
use izar_common::id::{DeploymentId, Hash, KeyId, LegalHoldId, ProjectId, SiteId};
use izar_common::wire::{Tagged, WireMessage, level};
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::access::external_services::{ProjectGuardRule, ProviderAccess};
use crate::access::filters::ProjectWordList;
use crate::access::keys::{ApiKey, KeyCredential};
use crate::access::safeguards::AdminSafeguards;
use crate::access::tenants::{Project, Tenant};
use crate::audit::{AuditTextKey, LegalHold};
use crate::base::journal::ApplyStep;
use crate::base::names::{DisplayNameOwner, SharedRowId, TenantOrProjectRemoval};
pub use crate::base::names::{MergeConflict, RewrappedKeyId, SettingId};
use crate::base::rows::{self, ReplicatedRow};
use crate::deployments::models::RegisteredModel;
use crate::deployments::options::ServingOptions;
use crate::deployments::routes::ModelRoute;
use crate::deployments::{Deployment, DeploymentAlias};
use crate::partner::bugs::PlantedSiteBug;
use fields::{FieldVersion, FieldVersionMap};

/// A decision: a setting and the versions of its fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionedSetting {
    setting: SettingValue,
    stamps: FieldVersionMap,
    /// Every secret that a key pair has had, by the hash of its first sealed form.
    secrets: BTreeMap<Hash, KeyPairSecret>,
}

/// The value of a subject. `None` is a tombstone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum SettingValue {
    Tenant(Box<Tenant>),
    Project(Box<Project>),
    Key(KeyId, Option<Box<ApiKey>>),
    /// A removed model stays in use as long as a deployment from the other site needs it.
    Model {
        model: Box<RegisteredModel>,
        is_removed: bool,
    },
    Deployment(DeploymentId, Option<Box<Deployment>>),
    Alias(DeploymentId, Option<DeploymentId>),
    Filter(ProjectId, Option<Box<ProjectWordList>>),
    Hold(LegalHoldId, Option<Box<LegalHold>>),
    /// It is only ever resealed, and its tombstone is final.
    TextKey(Hash, Option<Box<AuditTextKey>>),
    Options(DeploymentId, Tagged<ServingOptions>),
    Safeguards(Tagged<AdminSafeguards>),
    Removal(TenantOrProjectRemoval, bool),
    Carried(RewrappedKeyId, Vec<u8>),
    Guard(ProjectId, Option<Tagged<ProjectGuardRule>>),
    Provider(ProjectId, String, Option<Tagged<ProviderAccess>>),
    Route(DeploymentId, Option<Tagged<ModelRoute>>),
    DisplayName(DisplayNameOwner, Option<String>),
    /// From feature level 4 on, these two succeed `Deployment` and `Options` (`deployments`).
    DeploymentFields {
        deployment: Box<Deployment>,
        is_removed: bool,
    },
    OptionFields(DeploymentId, Tagged<ServingOptions>),
}

/// What the decision about a model says.
struct DecidedModel<'a> {
    model: &'a RegisteredModel,
    is_removed: bool,
}

/// One secret of a key pair. The greater value wins a merge.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum KeyPairSecret {
    Valid { added: Hlc, sealed: Vec<u8> },
    Retired,
}

impl VersionedSetting {
    /// The feature level that a reader needs.
    pub fn level(&self) -> u16 {
        match &self.setting {
            SettingValue::Deployment(_, Some(deployment)) => deployment.engine.level(),
            SettingValue::Filter(_, Some(filter)) => filter.level(),
            SettingValue::Project(project) => project.policy.level(),
            SettingValue::Key(_, Some(key)) => key.policy.level(),
            SettingValue::Options(_, options) => options.level(),
            SettingValue::DeploymentFields { deployment, .. } => {
                deployment.engine.level().max(level::FEATURE_LEVEL_4)
            }
            SettingValue::Route(_, Some(route)) => route.level(),
            SettingValue::OptionFields(_, options) => options.level().max(level::FEATURE_LEVEL_4),
            SettingValue::Safeguards(safeguards) => safeguards.level(),
            SettingValue::TextKey(..) if self.stamps != FieldVersionMap::default() => {
                level::FEATURE_LEVEL_2
            }
            _ => self.subject().level(),
        }
    }

    /// The baseline that a new setting is compared with, to find the fields that an operator has chosen.
    fn baseline_for(new: &SettingValue) -> Self {
        let setting = match new {
            SettingValue::Tenant(tenant) => {
                SettingValue::Tenant(Tenant::new(tenant.id.clone()).into())
            }
            SettingValue::Project(project) => SettingValue::Project(
                Project::new(project.id.clone(), project.tenant.clone()).into(),
            ),
            // Its id is random, so only one site creates it.
            SettingValue::Key(..) | SettingValue::TextKey(..) => new.clone(),
            SettingValue::Model { model, .. } => SettingValue::Model {
                model: model.clone(),
                is_removed: true,
            },
            SettingValue::Deployment(id, _) => SettingValue::Deployment(id.clone(), None),
            SettingValue::DeploymentFields { deployment, .. } => {
                SettingValue::Deployment(deployment.id.clone(), None)
            }
            SettingValue::Alias(id, _) => SettingValue::Alias(id.clone(), None),
            SettingValue::Filter(id, _) => SettingValue::Filter(id.clone(), None),
            SettingValue::Hold(id, _) => SettingValue::Hold(id.clone(), None),
            SettingValue::Options(id, _) | SettingValue::OptionFields(id, _) => {
                SettingValue::Options(id.clone(), Tagged::default())
            }
            SettingValue::Safeguards(_) => SettingValue::Safeguards(Tagged::default()),
            SettingValue::Removal(removal, _) => SettingValue::Removal(removal.clone(), false),
            SettingValue::Carried(id, _) => SettingValue::Carried(id.clone(), Vec::new()),
            SettingValue::Guard(id, _) => SettingValue::Guard(id.clone(), None),
            SettingValue::Provider(id, name, _) => {
                SettingValue::Provider(id.clone(), name.clone(), None)
            }
            SettingValue::Route(id, _) => SettingValue::Route(id.clone(), None),
            SettingValue::DisplayName(of, _) => SettingValue::DisplayName(of.clone(), None),
        };
        Self {
            setting,
            stamps: FieldVersionMap::default(),
            secrets: BTreeMap::new(),
        }
    }

    fn subject(&self) -> SettingId {
        match &self.setting {
            SettingValue::Tenant(tenant) => SettingId::Tenant(tenant.id.clone()),
            SettingValue::Project(project) => SettingId::Project(project.id.clone()),
            SettingValue::Key(id, _) => SettingId::Key(id.clone()),
            SettingValue::Model { model, .. } => SettingId::Model(model.revision),
            SettingValue::Deployment(id, _) => SettingId::Deployment(id.clone()),
            SettingValue::DeploymentFields { deployment, .. } => {
                SettingId::Deployment(deployment.id.clone())
            }
            SettingValue::Alias(id, _) => SettingId::Alias(id.clone()),
            SettingValue::Filter(id, _) => SettingId::Filter(id.clone()),
            SettingValue::Hold(id, _) => SettingId::Hold(id.clone()),
            SettingValue::TextKey(id, _) => SettingId::TextKey(*id),
            SettingValue::Options(id, _) | SettingValue::OptionFields(id, _) => {
                SettingId::Options(id.clone())
            }
            SettingValue::Safeguards(_) => SettingId::Safeguards,
            SettingValue::Removal(removal, _) => SettingId::Removal(removal.clone()),
            SettingValue::Carried(id, _) => SettingId::Carried(id.clone()),
            SettingValue::Guard(id, _) => SettingId::Guard(id.clone()),
            SettingValue::Provider(id, name, _) => SettingId::Provider(id.clone(), name.clone()),
            SettingValue::Route(id, _) => SettingId::Route(id.clone()),
            SettingValue::DisplayName(of, _) => SettingId::DisplayName(of.clone()),
        }
    }

    pub(super) fn is_tombstone(&self) -> bool {
        matches!(
            self.setting,
            SettingValue::Key(_, None)
                | SettingValue::Deployment(_, None)
                | SettingValue::DeploymentFields {
                    is_removed: true,
                    ..
                }
                | SettingValue::Alias(_, None)
                | SettingValue::Filter(_, None)
                | SettingValue::Hold(_, None)
                | SettingValue::TextKey(_, None)
                | SettingValue::Guard(_, None)
                | SettingValue::Provider(_, _, None)
                | SettingValue::Route(_, None)
                | SettingValue::DisplayName(_, None)
        )
    }

    pub(crate) fn text_key(&self) -> Option<&AuditTextKey> {
        match &self.setting {
            SettingValue::TextKey(_, key) => key.as_deref(),
            _ => None,
        }
    }

    /// Whether it revokes or deletes a key, or retires a secret.
    fn revokes_credential(&self) -> bool {
        let SettingValue::Key(_, key) = &self.setting else {
            return false;
        };
        key.as_ref()
            .is_none_or(|key| key.status == crate::access::keys::ApiKeyStatus::Revoked)
            || self
                .secrets
                .values()
                .any(|secret| *secret == KeyPairSecret::Retired)
    }

    /// Applies a change that was made at this site.
    fn apply_local_change(&mut self, new: &SettingValue, time: Hlc, site: &SiteId) {
        let new = &self.setting.in_same_form(new);
        self.stamps.apply_local_change(
            &mut self.setting,
            new,
            FieldVersion {
                time,
                site: site.clone(),
            },
        );
        if let SettingValue::Key(_, Some(key)) = new
            && let KeyCredential::Pair { secrets } = &key.credential
        {
            for secret in self.secrets.values_mut() {
                if matches!(secret, KeyPairSecret::Valid { sealed, .. } if !secrets.contains(sealed))
                {
                    *secret = KeyPairSecret::Retired;
                }
            }
            for sealed in secrets.iter().cloned() {
                if self.has_secret(&sealed) {
                    continue;
                }
                self.secrets
                    .entry(blob::hash(&sealed))
                    .or_insert(KeyPairSecret::Valid {
                        added: time,
                        sealed,
                    });
            }
        }
        self.merge_unversioned(new);
    }

    /// Merges another decision about the same subject. Returns the values that lost against a change
    /// whose site had not seen them.
    pub fn merge(&mut self, other: &Self) -> Vec<MergeConflict> {
        let mut other = other.clone();
        self.align_forms(&mut other);
        if PlantedSiteBug::KeyMergedWhole.is_planted()
            && matches!(other.setting, SettingValue::Key(..))
            && other.latest_version() > self.latest_version()
        {
            *self = other.clone();
        }
        let conflicts = self
            .stamps
            .merge(&mut self.setting, &other.setting, &other.stamps);
        for (hash, theirs) in &other.secrets {
            if self.secrets.get(hash) < Some(theirs)
                || PlantedSiteBug::RetiredSecretReturns.is_planted()
            {
                self.secrets.insert(*hash, theirs.clone());
            }
        }
        self.merge_unversioned(&other.setting);
        conflicts
    }

    /// Merges what only moves in one direction, and therefore needs no version.
    fn merge_unversioned(&mut self, other: &SettingValue) {
        match (&mut self.setting, other) {
            (SettingValue::Model { model, .. }, SettingValue::Model { model: theirs, .. }) => {
                model.registered = model.registered.min(theirs.registered)
            }
            (SettingValue::Key(_, Some(key)), SettingValue::Key(_, Some(theirs))) => {
                key.status = key.status.max(theirs.status);
                if let KeyCredential::Pair { secrets } = &mut key.credential {
                    let mut valid: Vec<_> = self
                        .secrets
                        .values()
                        .filter_map(KeyPairSecret::as_valid)
                        .collect();
                    valid.sort_unstable();
                    *secrets = valid
                        .into_iter()
                        .map(|(_, sealed)| sealed.to_vec())
                        .collect();
                }
            }
            (SettingValue::Key(id, _), _) => {
                *self = Self::baseline_for(&SettingValue::Key(id.clone(), None))
            }
            (SettingValue::TextKey(_, key), SettingValue::TextKey(_, None)) => {
                *key = None;
                self.stamps = FieldVersionMap::default();
            }
            _ => {}
        }
    }

    /// Its newest version.
    fn latest_version(&self) -> Hlc {
        let added = self
            .secrets
            .values()
            .filter_map(KeyPairSecret::as_valid)
            .map(|(added, _)| added);
        added.fold(self.stamps.latest_version(), Hlc::max)
    }
}

impl KeyPairSecret {
    fn as_valid(&self) -> Option<(Hlc, &[u8])> {
        match self {
            Self::Valid { added, sealed } => Some((*added, sealed)),
            Self::Retired => None,
        }
    }
}

impl ReplicatedState {
    /// The keys whose revocation, or retired secret, the partner may not know.
    pub fn pending_revocations(&self) -> impl Iterator<Item = &KeyId> {
        self.queued_names_of_variant("Decision").filter_map(|name| {
            let SharedRowId::Decision(setting_id) = name else {
                return None;
            };
            match self.sites.decisions.get_key_value(&setting_id)? {
                (SettingId::Key(id), decision) if decision.revokes_credential() => Some(id),
                _ => None,
            }
        })
    }

    /// Whether the cluster has no safeguards yet, and nobody can depend on their absence: it was not
    /// restored, and has never had a key.
    pub fn is_new_cluster(&self) -> bool {
        self.config.safeguards.is_none() && self.incarnation() == 1 && !self.has_had_keys()
    }

    /// Whether either site has ever created a key. A deleted one leaves a tombstone.
    fn has_had_keys(&self) -> bool {
        let mut subjects = self.sites.decisions.keys();
        !self.config.keys.is_empty()
            || subjects.any(|setting_id| matches!(setting_id, SettingId::Key(_)))
    }

    /// Gives a version to what a successful command has changed, and sends it to the partner.
    pub(crate) fn record_decision(&mut self, step: &mut ApplyStep, setting_id: SettingId) {
        if let Some(new) = self.current_setting(&setting_id) {
            self.record_decision_value(step, setting_id, new);
        }
    }

    fn record_decision_value(
        &mut self,
        step: &mut ApplyStep,
        setting_id: SettingId,
        new: SettingValue,
    ) {
        let time = if PlantedSiteBug::VersionFromClock.is_planted() {
            step.proposed_at
        } else {
            self.site_date
                .plausible_time(step.proposed_at)
                .max(Hlc(self.head.version.0 + 1))
        };
        self.head.version = time;

        let old = self.sites.decisions.get(&setting_id);
        let mut decision = old
            .cloned()
            .unwrap_or_else(|| VersionedSetting::baseline_for(&new));
        if self.usable_level() >= level::FEATURE_LEVEL_4 && decision.setting != new {
            decision.make_per_field();
        }
        decision.apply_local_change(&new, time, &self.head.site);
        if old != Some(&decision) {
            step.queue_for_partner(SharedRowId::Decision(setting_id));
            self.apply_decision(step, decision);
        }
    }

    /// For a drill: writes the tombstone of an alias that never existed, without sending it.
    pub(super) fn withhold_row(&mut self, step: &mut ApplyStep) {
        let alias =
            DeploymentId::new(&format!("izar-drill-{}", step.change_time.0)).expect("a valid name");
        self.apply_decision(
            step,
            VersionedSetting::baseline_for(&SettingValue::Alias(alias, None)),
        );
    }

    pub(super) fn merge_decision(&mut self, step: &mut ApplyStep, theirs: &VersionedSetting) {
        if !PlantedSiteBug::MergedVersionIgnored.is_planted() {
            self.head.version = self.head.version.max(theirs.latest_version());
        }
        let setting_id = theirs.subject();
        let old = self.sites.decisions.get(&setting_id);
        let mut merged = old.unwrap_or(theirs).clone();
        let conflicts = merged.merge(theirs);
        if merged != *theirs {
            step.queue_for_partner(SharedRowId::Decision(setting_id.clone()));
        }
        if old != Some(&merged) {
            self.apply_decision(step, merged);
        }

        for conflict in conflicts {
            self.record_conflict(step, setting_id.clone(), conflict);
        }
    }

    /// The value of a subject in the configuration.
    fn current_setting(&self, setting_id: &SettingId) -> Option<SettingValue> {
        let config = &self.config;
        Some(match setting_id {
            SettingId::Tenant(id) => SettingValue::Tenant(config.tenants.get(id)?.clone().into()),
            SettingId::Project(id) => {
                SettingValue::Project(config.projects.get(id)?.clone().into())
            }
            SettingId::Key(id) => {
                SettingValue::Key(id.clone(), config.keys.get(id).cloned().map(Box::new))
            }
            SettingId::Model(revision) => {
                let registered = config.models.get(revision);
                let model = registered.or_else(|| Some(self.decided_model(*revision)?.model))?;
                SettingValue::Model {
                    model: model.clone().into(),
                    is_removed: registered.is_none(),
                }
            }
            SettingId::Deployment(id) => SettingValue::Deployment(
                id.clone(),
                config.deployments.get(id).cloned().map(Box::new),
            ),
            SettingId::Options(id) => SettingValue::Options(id.clone(), config.options_of(id)),
            SettingId::Safeguards => SettingValue::Safeguards(config.safeguards.clone()?),
            SettingId::Removal(removal) => {
                SettingValue::Removal(removal.clone(), config.removals.contains(removal))
            }
            SettingId::Carried(id) => {
                SettingValue::Carried(id.clone(), self.carried_key(id)?.to_vec())
            }
            SettingId::Alias(id) => {
                SettingValue::Alias(id.clone(), config.aliases.get(id).cloned())
            }
            SettingId::Route(id) => SettingValue::Route(id.clone(), config.routes.get(id).cloned()),
            SettingId::DisplayName(of) => {
                SettingValue::DisplayName(of.clone(), self.display_name(of).map(str::to_owned))
            }
            SettingId::Guard(id) => {
                SettingValue::Guard(id.clone(), config.guard_of(id).cloned().map(Tagged))
            }
            SettingId::Provider(id, name) => {
                let access = config.provider_access_of(id, name).cloned().map(Tagged);
                SettingValue::Provider(id.clone(), name.clone(), access)
            }
            SettingId::Filter(id) => {
                SettingValue::Filter(id.clone(), config.filters.get(id).cloned().map(Box::new))
            }
            SettingId::Hold(id) => SettingValue::Hold(
                id.clone(),
                config.legal_holds.get(id).cloned().map(Box::new),
            ),
            SettingId::TextKey(id) => {
                SettingValue::TextKey(*id, config.text_keys.get(id).cloned().map(Box::new))
            }
        })
    }

    fn decided_model(&self, revision: Hash) -> Option<DecidedModel<'_>> {
        match &self
            .sites
            .decisions
            .get(&SettingId::Model(revision))?
            .setting
        {
            SettingValue::Model { model, is_removed } => Some(DecidedModel {
                model,
                is_removed: *is_removed,
            }),
            _ => None,
        }
    }

    /// Stores a decision, and makes the configuration agree with it.
    fn apply_decision(&mut self, step: &mut ApplyStep, decision: VersionedSetting) {
        step.save(&decision);
        let setting = decision.setting.clone();
        let old = self.sites.decisions.insert(decision.subject(), decision);
        let old_and_new = || old.iter().map(|old| &old.setting).chain([&setting]);
        let revisions: Vec<_> = old_and_new().flat_map(SettingValue::revisions).collect();
        let targets: Vec<_> = old_and_new().flat_map(SettingValue::targets).collect();

        let config = &mut self.config;
        match setting {
            SettingValue::Tenant(tenant) => {
                set_config_row(step, &mut config.tenants, tenant.id.clone(), Some(tenant))
            }
            SettingValue::Project(project) => set_config_row(
                step,
                &mut config.projects,
                project.id.clone(),
                Some(project),
            ),
            SettingValue::Key(id, key) => {
                if key.is_none() {
                    self.meters.forget_key(step, &id);
                }
                set_config_row(step, &mut config.keys, id, key);
            }
            SettingValue::Filter(id, filter) => {
                set_config_row(step, &mut config.filters, id, filter)
            }
            SettingValue::Guard(id, guard) => config.external_services.store_guard(step, id, guard),
            SettingValue::Provider(id, name, access) => config
                .external_services
                .store_provider_access(step, id, name, access),
            SettingValue::Route(id, route) => config.store_route(step, id, route),
            SettingValue::Hold(id, hold) => set_config_row(step, &mut config.legal_holds, id, hold),
            SettingValue::TextKey(id, key) => set_config_row(step, &mut config.text_keys, id, key),
            SettingValue::Model { model, .. } => self.reconcile_model(step, model.revision),
            // The decision is its only row.
            SettingValue::Carried(..) | SettingValue::DisplayName(..) => {}
            SettingValue::Safeguards(safeguards) => self.config.store_safeguards(step, safeguards),
            SettingValue::Removal(removal, is_removed) => {
                self.config.store_removal(step, removal, is_removed)
            }
            SettingValue::Deployment(id, deployment) => {
                set_config_row(step, &mut config.deployments, id.clone(), deployment);
                config.clamp_scaled_replicas(step, &id);
            }
            SettingValue::DeploymentFields { deployment, .. } => {
                self.reconcile_deployment(step, &deployment.id)
            }
            SettingValue::Options(id, _) | SettingValue::OptionFields(id, _) => {
                self.reconcile_options(step, &id)
            }
            SettingValue::Alias(alias, Some(deployment)) => {
                config.aliases.insert(alias.clone(), deployment.clone());
                step.save(&DeploymentAlias { alias, deployment });
            }
            SettingValue::Alias(alias, None) => {
                if let Some(deployment) = config.aliases.remove(&alias) {
                    step.delete(&DeploymentAlias { alias, deployment });
                }
            }
        }

        // What was removed stays for as long as something refers to it.
        for id in targets {
            self.reconcile_deployment(step, &id);
        }
        for revision in revisions {
            self.reconcile_model(step, revision);
        }
    }

    fn reconcile_model(&mut self, step: &mut ApplyStep, revision: Hash) {
        let is_deployed = self
            .config
            .deployments
            .values()
            .any(|deployment| deployment.uses_revision(revision));
        if let Some(DecidedModel { model, is_removed }) = self.decided_model(revision) {
            let model = (is_deployed || !is_removed).then(|| model.clone().into());
            set_config_row(step, &mut self.config.models, revision, model);
        }
    }
}

/// Changes or deletes a row of the configuration.
fn set_config_row<K: Ord, T: ReplicatedRow + PartialEq>(
    step: &mut ApplyStep,
    rows: &mut BTreeMap<K, T>,
    id: K,
    new: Option<Box<T>>,
) {
    match new {
        Some(new) if rows.get(&id) == Some(&new) => {}
        Some(new) => {
            step.save(&*new);
            rows.insert(id, *new);
        }
        None => rows.remove(&id).iter().for_each(|old| step.delete(old)),
    }
}

impl WireMessage for VersionedSetting {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 23;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for VersionedSetting {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(&self.subject())
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        rows::sorted_by_id(state.sites.decisions.values()).for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.sites.decisions.insert(self.subject(), self);
        Ok(())
    }
}
