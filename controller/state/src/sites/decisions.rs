//! Decisions: the settings that operators change. Each field is a last-writer-wins register with its own version, so
//! that changes at two sites can be merged.
//!
//! The last writer of a field wins; a field that nobody has changed loses against any other. Revoking
//! or deleting a key and retiring a secret are final. Tombstones are never dropped: they are small and
//! only operators create them, and so no backup is too old and no clock too wrong.

mod accepted_lacks;
mod deployments;
mod display_names;
mod fields;
mod prefix_caches;
mod prohibiting;
mod secrets;
mod yielding;

use std::collections::BTreeMap;

use izar_common::blob;
use izar_common::clock::Hlc;
use izar_common::id::{ApiKeyId, DeploymentId, Hash, LegalHoldId, ProjectId, SiteId, TenantId};
use izar_common::wire::{Extensible, WireMessage, level};
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::access::external_services::{ProjectGuardRule, ProviderAccess};
use crate::access::filters::ProjectWordList;
use crate::access::keys::{ApiKey, ApiKeyCredential};
use crate::access::safeguards::AdminSafeguards;
use crate::access::tenants::{Project, Tenant};
use crate::audit::{AuditTextEncryptionKey, LegalHold};
use crate::base::journal::ApplyJournal;
use crate::base::names::{
    CrossSiteRowId, DisplayNameOwner, QuotaAccountId, RemovedTenantOrProjectId,
};
pub use crate::base::names::{MergeConflict, RewrappedKeyId, SettingId};
use crate::base::rows::{self, ReplicatedRow};
use crate::deployments::models::RegisteredModel;
use crate::deployments::options::ServingOptions;
use crate::deployments::routes::ModelRoute;
use crate::deployments::{Deployment, DeploymentAlias};
use crate::partner::bugs::PlantedSiteBug;
use crate::partner::joining::JoiningMark;
use fields::{FieldVersionMap, SettingFieldWriteStamp};

/// A decision: a setting and the versions of its fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionedSetting {
    setting: SiteSyncedSettingValue,
    stamps: FieldVersionMap,
    /// Every secret that a key pair has had, by the hash of its first sealed form.
    secrets: BTreeMap<Hash, KeyPairSecret>,
}

/// The value of a subject. `None` is a tombstone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum SiteSyncedSettingValue {
    Tenant(Box<Tenant>),
    Project(Box<Project>),
    Key(ApiKeyId, Option<Box<ApiKey>>),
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
    TextKey(Hash, Option<Box<AuditTextEncryptionKey>>),
    Options(DeploymentId, Extensible<ServingOptions>),
    Safeguards(Extensible<AdminSafeguards>),
    Removal(RemovedTenantOrProjectId, bool),
    Carried(RewrappedKeyId, Vec<u8>),
    Guard(ProjectId, Option<Extensible<ProjectGuardRule>>),
    Provider(ProjectId, String, Option<Extensible<ProviderAccess>>),
    Route(DeploymentId, Option<Extensible<ModelRoute>>),
    DisplayName(DisplayNameOwner, Option<String>),
    /// From feature level 4 on, these two succeed `Deployment` and `Options` (`deployments`).
    DeploymentFields {
        deployment: Box<Deployment>,
        is_removed: bool,
    },
    OptionFields(DeploymentId, Extensible<ServingOptions>),
    AcceptedLack(String, bool),
    SharedPrefixCache(TenantId, bool),
    MonthlyBudget(QuotaAccountId, Option<u64>),
}

/// What the decision about a model says.
struct ModelSettingValue<'a> {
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
            SiteSyncedSettingValue::Route(_, Some(route)) => route.level(),
            SiteSyncedSettingValue::Options(_, options)
            | SiteSyncedSettingValue::OptionFields(_, options) => options.level(),
            SiteSyncedSettingValue::Provider(.., Some(access)) => access.level(),
            SiteSyncedSettingValue::Deployment(_, Some(deployment))
            | SiteSyncedSettingValue::DeploymentFields { deployment, .. } => {
                deployment.engine.level()
            }
            _ => self.subject().level(),
        }
    }

    /// The baseline that a new setting is compared with, to find the fields that an operator has chosen.
    fn baseline_for(new: &SiteSyncedSettingValue) -> Self {
        let setting = match new {
            SiteSyncedSettingValue::Tenant(tenant) => {
                SiteSyncedSettingValue::Tenant(Tenant::new(tenant.id.clone()).into())
            }
            SiteSyncedSettingValue::Project(project) => SiteSyncedSettingValue::Project(
                Project::new(project.id.clone(), project.tenant.clone()).into(),
            ),
            // Its id is random, so only one site creates it.
            SiteSyncedSettingValue::Key(..) | SiteSyncedSettingValue::TextKey(..) => new.clone(),
            SiteSyncedSettingValue::Model { model, .. } => SiteSyncedSettingValue::Model {
                model: model.clone(),
                is_removed: true,
            },
            SiteSyncedSettingValue::Deployment(id, _) => {
                SiteSyncedSettingValue::Deployment(id.clone(), None)
            }
            SiteSyncedSettingValue::DeploymentFields { deployment, .. } => {
                SiteSyncedSettingValue::Deployment(deployment.id.clone(), None)
            }
            SiteSyncedSettingValue::Alias(id, _) => SiteSyncedSettingValue::Alias(id.clone(), None),
            SiteSyncedSettingValue::Filter(id, _) => {
                SiteSyncedSettingValue::Filter(id.clone(), None)
            }
            SiteSyncedSettingValue::Hold(id, _) => SiteSyncedSettingValue::Hold(id.clone(), None),
            SiteSyncedSettingValue::Options(id, _)
            | SiteSyncedSettingValue::OptionFields(id, _) => {
                SiteSyncedSettingValue::Options(id.clone(), Extensible::default())
            }
            SiteSyncedSettingValue::Safeguards(_) => {
                SiteSyncedSettingValue::Safeguards(Extensible::default())
            }
            SiteSyncedSettingValue::Removal(removal, _) => {
                SiteSyncedSettingValue::Removal(removal.clone(), false)
            }
            SiteSyncedSettingValue::Carried(id, _) => {
                SiteSyncedSettingValue::Carried(id.clone(), Vec::new())
            }
            SiteSyncedSettingValue::Guard(id, _) => SiteSyncedSettingValue::Guard(id.clone(), None),
            SiteSyncedSettingValue::Provider(id, name, _) => {
                SiteSyncedSettingValue::Provider(id.clone(), name.clone(), None)
            }
            SiteSyncedSettingValue::Route(id, _) => SiteSyncedSettingValue::Route(id.clone(), None),
            SiteSyncedSettingValue::DisplayName(of, _) => {
                SiteSyncedSettingValue::DisplayName(of.clone(), None)
            }
            SiteSyncedSettingValue::AcceptedLack(lack, _) => {
                SiteSyncedSettingValue::AcceptedLack(lack.clone(), false)
            }
            SiteSyncedSettingValue::SharedPrefixCache(tenant, _) => {
                SiteSyncedSettingValue::SharedPrefixCache(tenant.clone(), false)
            }
            SiteSyncedSettingValue::MonthlyBudget(account, _) => {
                SiteSyncedSettingValue::MonthlyBudget(account.clone(), None)
            }
        };
        Self {
            setting,
            stamps: FieldVersionMap::default(),
            secrets: BTreeMap::new(),
        }
    }

    pub(crate) fn subject(&self) -> SettingId {
        match &self.setting {
            SiteSyncedSettingValue::Tenant(tenant) => SettingId::Tenant(tenant.id.clone()),
            SiteSyncedSettingValue::Project(project) => SettingId::Project(project.id.clone()),
            SiteSyncedSettingValue::Key(id, _) => SettingId::Key(id.clone()),
            SiteSyncedSettingValue::Model { model, .. } => SettingId::Model(model.revision),
            SiteSyncedSettingValue::Deployment(id, _) => SettingId::Deployment(id.clone()),
            SiteSyncedSettingValue::DeploymentFields { deployment, .. } => {
                SettingId::Deployment(deployment.id.clone())
            }
            SiteSyncedSettingValue::Alias(id, _) => SettingId::Alias(id.clone()),
            SiteSyncedSettingValue::Filter(id, _) => SettingId::Filter(id.clone()),
            SiteSyncedSettingValue::Hold(id, _) => SettingId::Hold(id.clone()),
            SiteSyncedSettingValue::TextKey(id, _) => SettingId::TextKey(*id),
            SiteSyncedSettingValue::Options(id, _)
            | SiteSyncedSettingValue::OptionFields(id, _) => SettingId::Options(id.clone()),
            SiteSyncedSettingValue::Safeguards(_) => SettingId::Safeguards,
            SiteSyncedSettingValue::Removal(removal, _) => SettingId::Removal(removal.clone()),
            SiteSyncedSettingValue::Carried(id, _) => SettingId::Carried(id.clone()),
            SiteSyncedSettingValue::Guard(id, _) => SettingId::Guard(id.clone()),
            SiteSyncedSettingValue::Provider(id, name, _) => {
                SettingId::Provider(id.clone(), name.clone())
            }
            SiteSyncedSettingValue::Route(id, _) => SettingId::Route(id.clone()),
            SiteSyncedSettingValue::DisplayName(of, _) => SettingId::DisplayName(of.clone()),
            SiteSyncedSettingValue::AcceptedLack(lack, _) => SettingId::AcceptedLack(lack.clone()),
            SiteSyncedSettingValue::SharedPrefixCache(tenant, _) => {
                SettingId::SharedPrefixCache(tenant.clone())
            }
            SiteSyncedSettingValue::MonthlyBudget(account, _) => {
                SettingId::MonthlyBudget(account.clone())
            }
        }
    }

    pub(super) fn is_tombstone(&self) -> bool {
        matches!(
            self.setting,
            SiteSyncedSettingValue::Key(_, None)
                | SiteSyncedSettingValue::Deployment(_, None)
                | SiteSyncedSettingValue::DeploymentFields {
                    is_removed: true,
                    ..
                }
                | SiteSyncedSettingValue::Alias(_, None)
                | SiteSyncedSettingValue::Filter(_, None)
                | SiteSyncedSettingValue::Hold(_, None)
                | SiteSyncedSettingValue::TextKey(_, None)
                | SiteSyncedSettingValue::Guard(_, None)
                | SiteSyncedSettingValue::Provider(_, _, None)
                | SiteSyncedSettingValue::Route(_, None)
                | SiteSyncedSettingValue::DisplayName(_, None)
                | SiteSyncedSettingValue::AcceptedLack(_, false)
                | SiteSyncedSettingValue::SharedPrefixCache(_, false)
                | SiteSyncedSettingValue::MonthlyBudget(_, None)
        )
    }

    pub(crate) fn text_key(&self) -> Option<&AuditTextEncryptionKey> {
        match &self.setting {
            SiteSyncedSettingValue::TextKey(_, key) => key.as_deref(),
            _ => None,
        }
    }

    /// Whether it revokes or deletes a key, or retires a secret.
    fn revokes_credential(&self) -> bool {
        let SiteSyncedSettingValue::Key(_, key) = &self.setting else {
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
    fn apply_local_change(&mut self, new: &SiteSyncedSettingValue, time: Hlc, site: &SiteId) {
        let new = &self.setting.in_same_form(new);
        self.stamps.apply_local_change(
            &mut self.setting,
            new,
            SettingFieldWriteStamp {
                time,
                site: site.clone(),
            },
        );
        if let SiteSyncedSettingValue::Key(_, Some(key)) = new
            && let ApiKeyCredential::Pair { secrets } = &key.credential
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
            && matches!(other.setting, SiteSyncedSettingValue::Key(..))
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
    fn merge_unversioned(&mut self, other: &SiteSyncedSettingValue) {
        match (&mut self.setting, other) {
            (
                SiteSyncedSettingValue::Model { model, .. },
                SiteSyncedSettingValue::Model { model: theirs, .. },
            ) => model.registered = model.registered.min(theirs.registered),
            (
                SiteSyncedSettingValue::Key(_, Some(key)),
                SiteSyncedSettingValue::Key(_, Some(theirs)),
            ) => {
                key.status = key.status.max(theirs.status);
                if let ApiKeyCredential::Pair { secrets } = &mut key.credential {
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
            (SiteSyncedSettingValue::Key(id, _), _) => {
                *self = Self::baseline_for(&SiteSyncedSettingValue::Key(id.clone(), None))
            }
            (SiteSyncedSettingValue::TextKey(_, key), SiteSyncedSettingValue::TextKey(_, None)) => {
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
    pub fn pending_revocations(&self) -> impl Iterator<Item = &ApiKeyId> {
        self.queued_names_of_variant("Decision").filter_map(|name| {
            let CrossSiteRowId::Decision(setting_id) = name else {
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
        self.config.safeguards.is_none() && self.life_number() == 1 && !self.has_had_keys()
    }

    /// Whether either site has ever created a key. A deleted one leaves a tombstone.
    pub(super) fn has_had_keys(&self) -> bool {
        !self.config.keys.is_empty() || self.has_key_decision()
    }

    pub(super) fn has_key_decision(&self) -> bool {
        let mut subjects = self.sites.decisions.keys();
        subjects.any(|setting_id| matches!(setting_id, SettingId::Key(_)))
    }

    /// Gives a version to what a successful command has changed, and sends it to the partner.
    pub(crate) fn record_setting_change(
        &mut self,
        journal: &mut ApplyJournal,
        setting_id: SettingId,
    ) {
        if let Some(new) = self.current_setting(&setting_id) {
            self.record_setting_value(journal, setting_id, new);
        }
    }

    fn record_setting_value(
        &mut self,
        journal: &mut ApplyJournal,
        setting_id: SettingId,
        new: SiteSyncedSettingValue,
    ) {
        let time = if PlantedSiteBug::VersionFromClock.is_planted() {
            journal.proposed_at
        } else {
            self.site_date
                .plausible_time(journal.proposed_at)
                .max(Hlc(self.head.version.0 + 1))
        };
        self.head.version = time;

        if !self.sites.decisions.contains_key(&setting_id) {
            self.note_new_setting(journal, &setting_id);
        }
        let old = self.sites.decisions.get(&setting_id);
        let mut decision = old
            .cloned()
            .unwrap_or_else(|| VersionedSetting::baseline_for(&new));
        if self.shared_feature_level() >= level::FEATURE_LEVEL_4 && decision.setting != new {
            decision.make_per_field();
        }
        decision.apply_local_change(&new, time, &self.head.site);
        if old != Some(&decision) {
            journal.queue_for_partner(CrossSiteRowId::Decision(setting_id));
            self.apply_decision(journal, decision);
        }
    }

    /// For a drill: writes the tombstone of an alias that never existed, without sending it.
    pub(super) fn withhold_row(&mut self, journal: &mut ApplyJournal) {
        let alias = DeploymentId::new(&format!("izar-drill-{}", journal.change_time.0))
            .expect("a valid name");
        self.apply_decision(
            journal,
            VersionedSetting::baseline_for(&SiteSyncedSettingValue::Alias(alias, None)),
        );
    }

    pub(super) fn merge_decision(&mut self, journal: &mut ApplyJournal, theirs: &VersionedSetting) {
        if !PlantedSiteBug::MergedVersionIgnored.is_planted() {
            self.head.version = self.head.version.max(theirs.latest_version());
        }
        let setting_id = theirs.subject();
        if self
            .joining
            .remove(journal, &JoiningMark::Withheld(setting_id.clone()))
        {
            return self.replace_decision(journal, theirs.clone());
        }
        let old = self.sites.decisions.get(&setting_id);
        let mut merged = old.unwrap_or(theirs).clone();
        let conflicts = merged.merge(theirs);
        if merged != *theirs {
            journal.queue_for_partner(CrossSiteRowId::Decision(setting_id.clone()));
        }
        if old != Some(&merged) {
            self.apply_decision(journal, merged);
        }

        for conflict in conflicts {
            self.record_conflict(journal, setting_id.clone(), conflict);
        }
    }

    /// The value of a subject in the configuration.
    fn current_setting(&self, setting_id: &SettingId) -> Option<SiteSyncedSettingValue> {
        let config = &self.config;
        Some(match setting_id {
            SettingId::Tenant(id) => {
                SiteSyncedSettingValue::Tenant(config.tenants.get(id)?.clone().into())
            }
            SettingId::Project(id) => {
                SiteSyncedSettingValue::Project(config.projects.get(id)?.clone().into())
            }
            SettingId::Key(id) => {
                SiteSyncedSettingValue::Key(id.clone(), config.keys.get(id).cloned().map(Box::new))
            }
            SettingId::Model(revision) => {
                let registered = config.models.get(revision);
                let model = registered.or_else(|| Some(self.decided_model(*revision)?.model))?;
                SiteSyncedSettingValue::Model {
                    model: model.clone().into(),
                    is_removed: registered.is_none(),
                }
            }
            SettingId::Deployment(id) => SiteSyncedSettingValue::Deployment(
                id.clone(),
                config.deployments.get(id).cloned().map(Box::new),
            ),
            SettingId::Options(id) => {
                SiteSyncedSettingValue::Options(id.clone(), config.options_of(id))
            }
            SettingId::Safeguards => SiteSyncedSettingValue::Safeguards(config.safeguards.clone()?),
            SettingId::Removal(removal) => {
                SiteSyncedSettingValue::Removal(removal.clone(), config.removals.contains(removal))
            }
            SettingId::Carried(id) => {
                SiteSyncedSettingValue::Carried(id.clone(), self.carried_key(id)?.to_vec())
            }
            SettingId::Alias(id) => {
                SiteSyncedSettingValue::Alias(id.clone(), config.aliases.get(id).cloned())
            }
            SettingId::Route(id) => {
                SiteSyncedSettingValue::Route(id.clone(), config.routes.get(id).cloned())
            }
            SettingId::DisplayName(of) => SiteSyncedSettingValue::DisplayName(
                of.clone(),
                self.display_name(of).map(str::to_owned),
            ),
            SettingId::AcceptedLack(lack) => {
                SiteSyncedSettingValue::AcceptedLack(lack.clone(), self.is_lack_accepted(lack))
            }
            SettingId::SharedPrefixCache(id) => {
                SiteSyncedSettingValue::SharedPrefixCache(id.clone(), self.shares_prefix_cache(id))
            }
            SettingId::MonthlyBudget(account) => {
                let tokens = config.monthly_budgets.get(account).copied();
                SiteSyncedSettingValue::MonthlyBudget(account.clone(), tokens)
            }
            SettingId::Guard(id) => SiteSyncedSettingValue::Guard(
                id.clone(),
                config.guard_of(id).cloned().map(Extensible),
            ),
            SettingId::Provider(id, name) => {
                let access = config.provider_access_of(id, name).cloned().map(Extensible);
                SiteSyncedSettingValue::Provider(id.clone(), name.clone(), access)
            }
            SettingId::Filter(id) => SiteSyncedSettingValue::Filter(
                id.clone(),
                config.filters.get(id).cloned().map(Box::new),
            ),
            SettingId::Hold(id) => SiteSyncedSettingValue::Hold(
                id.clone(),
                config.legal_holds.get(id).cloned().map(Box::new),
            ),
            SettingId::TextKey(id) => SiteSyncedSettingValue::TextKey(
                *id,
                config.text_keys.get(id).cloned().map(Box::new),
            ),
        })
    }

    fn decided_model(&self, revision: Hash) -> Option<ModelSettingValue<'_>> {
        match &self
            .sites
            .decisions
            .get(&SettingId::Model(revision))?
            .setting
        {
            SiteSyncedSettingValue::Model { model, is_removed } => Some(ModelSettingValue {
                model,
                is_removed: *is_removed,
            }),
            _ => None,
        }
    }

    /// Stores a decision, and makes the configuration agree with it.
    fn apply_decision(&mut self, journal: &mut ApplyJournal, decision: VersionedSetting) {
        journal.save(&decision);
        let setting = decision.setting.clone();
        let subject = decision.subject();
        let deployed = decision.deployed_revisions();
        let old = self.sites.decisions.insert(subject.clone(), decision);
        if let (SettingId::Deployment(id), Some(old)) = (&subject, &old) {
            self.note_revision_change(journal, id, old.deployed_revisions(), &deployed);
        }
        let old_and_new = || old.iter().map(|old| &old.setting).chain([&setting]);
        let revisions: Vec<_> = old_and_new()
            .flat_map(SiteSyncedSettingValue::revisions)
            .collect();
        let targets: Vec<_> = old_and_new()
            .flat_map(SiteSyncedSettingValue::targets)
            .collect();

        let config = &mut self.config;
        match setting {
            SiteSyncedSettingValue::Tenant(tenant) => set_config_row(
                journal,
                &mut config.tenants,
                tenant.id.clone(),
                Some(tenant),
            ),
            SiteSyncedSettingValue::Project(project) => set_config_row(
                journal,
                &mut config.projects,
                project.id.clone(),
                Some(project),
            ),
            SiteSyncedSettingValue::Key(id, key) => {
                if key.is_none() {
                    self.meters.forget_key(journal, &id);
                }
                set_config_row(journal, &mut config.keys, id, key);
            }
            SiteSyncedSettingValue::Filter(id, filter) => {
                set_config_row(journal, &mut config.filters, id, filter)
            }
            SiteSyncedSettingValue::Guard(id, guard) => {
                config.external_services.store_guard(journal, id, guard)
            }
            SiteSyncedSettingValue::Provider(id, name, access) => config
                .external_services
                .store_provider_access(journal, id, name, access),
            SiteSyncedSettingValue::MonthlyBudget(account, tokens) => {
                config.store_budget(journal, account, tokens)
            }
            SiteSyncedSettingValue::Route(id, route) => config.store_route(journal, id, route),
            SiteSyncedSettingValue::Hold(id, hold) => {
                set_config_row(journal, &mut config.legal_holds, id, hold)
            }
            SiteSyncedSettingValue::TextKey(id, key) => {
                set_config_row(journal, &mut config.text_keys, id, key)
            }
            SiteSyncedSettingValue::Model { model, .. } => {
                self.reconcile_model(journal, model.revision)
            }
            // The decision is its only row.
            SiteSyncedSettingValue::Carried(..)
            | SiteSyncedSettingValue::DisplayName(..)
            | SiteSyncedSettingValue::SharedPrefixCache(..)
            | SiteSyncedSettingValue::AcceptedLack(..) => {}
            SiteSyncedSettingValue::Safeguards(safeguards) => {
                self.config.store_safeguards(journal, safeguards)
            }
            SiteSyncedSettingValue::Removal(removal, is_removed) => {
                self.config.store_removal(journal, removal, is_removed)
            }
            SiteSyncedSettingValue::Deployment(id, deployment) => {
                set_config_row(journal, &mut config.deployments, id.clone(), deployment);
                config.clamp_scaled_replicas(journal, &id);
            }
            SiteSyncedSettingValue::DeploymentFields { deployment, .. } => {
                self.reconcile_deployment(journal, &deployment.id)
            }
            SiteSyncedSettingValue::Options(id, _)
            | SiteSyncedSettingValue::OptionFields(id, _) => self.reconcile_options(journal, &id),
            SiteSyncedSettingValue::Alias(alias, Some(deployment)) => {
                config.aliases.insert(alias.clone(), deployment.clone());
                journal.save(&DeploymentAlias { alias, deployment });
            }
            SiteSyncedSettingValue::Alias(alias, None) => {
                if let Some(deployment) = config.aliases.remove(&alias) {
                    journal.delete(&DeploymentAlias { alias, deployment });
                }
            }
        }

        // What was removed stays for as long as something refers to it.
        for id in targets {
            self.reconcile_deployment(journal, &id);
        }
        for revision in revisions {
            self.reconcile_model(journal, revision);
        }
    }

    fn reconcile_model(&mut self, journal: &mut ApplyJournal, revision: Hash) {
        let is_deployed = self
            .config
            .deployments
            .values()
            .any(|deployment| deployment.uses_revision(revision));
        if let Some(ModelSettingValue { model, is_removed }) = self.decided_model(revision) {
            let model = (is_deployed || !is_removed).then(|| model.clone().into());
            set_config_row(journal, &mut self.config.models, revision, model);
        }
    }
}

/// Changes or deletes a row of the configuration.
fn set_config_row<K: Ord, T: ReplicatedRow + PartialEq>(
    journal: &mut ApplyJournal,
    rows: &mut BTreeMap<K, T>,
    id: K,
    new: Option<Box<T>>,
) {
    match new {
        Some(new) if rows.get(&id) == Some(&new) => {}
        Some(new) => {
            journal.save(&*new);
            rows.insert(id, *new);
        }
        None => rows.remove(&id).iter().for_each(|old| journal.delete(old)),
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
