//! Merges deployments and their options field by field, from feature level 4 on.
//!
//! Earlier levels have one version for a whole deployment, and one for all its options. Such a decision becomes
//! *per-field* when it is next changed, or is merged with a per-field one: each of its fields gets that version.
//!
//! A per-field deployment keeps its values and its options when it is removed. If the other site has meanwhile pointed
//! a route or an alias at it, both sites go on serving it, until nothing leads to it.

use izar_common::id::{DeploymentId, Hash};
use izar_common::wire::Extensible;

use super::fields::{DEPLOYMENT_MERGE_FIELDS, SETTING_TOMBSTONE_FIELD};
use super::{SettingId, SiteSyncedSettingValue, VersionedSetting, set_config_row};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::deployments::Deployment;
use crate::deployments::options::DeploymentOptions;

/// The options that existed when all options shared one version. It is a stored format, so later ones stay out.
const JOINTLY_VERSIONED_OPTION_FIELDS: [&str; 7] = [
    "max_answer_tokens",
    "exact_prompt",
    "idle_after_s",
    "truncate_inputs",
    "max_replicas",
    "scale_up_after_s",
    "scale_down_after_s",
];

/// What the per-field decision about a deployment says.
struct DeploymentSettingValue<'a> {
    deployment: &'a Deployment,
    is_removed: bool,
}

impl VersionedSetting {
    /// The models of a deployment that is not removed.
    pub(super) fn deployed_revisions(&self) -> Vec<Hash> {
        if self.is_tombstone() {
            return Vec::new();
        }
        self.setting.revisions()
    }

    /// Gives each field of a deployment, or each option, a version of its own.
    pub(super) fn make_per_field(&mut self) {
        if let SiteSyncedSettingValue::Deployment(_, Some(deployment)) = &self.setting {
            self.setting = SiteSyncedSettingValue::of_deployment(deployment, false);
            self.stamps.expand_to_fields(&DEPLOYMENT_MERGE_FIELDS);
        } else if let SiteSyncedSettingValue::Options(id, options) = &self.setting {
            self.setting = SiteSyncedSettingValue::OptionFields(id.clone(), options.clone());
            self.stamps
                .expand_to_fields(&JOINTLY_VERSIONED_OPTION_FIELDS);
        }
    }

    /// Makes both decisions per-field if either is.
    pub(super) fn align_forms(&mut self, other: &mut Self) {
        self.make_per_field_like(&other.setting);
        other.make_per_field_like(&self.setting);
    }

    fn make_per_field_like(&mut self, other: &SiteSyncedSettingValue) {
        if let (
            SiteSyncedSettingValue::Deployment(_, None),
            SiteSyncedSettingValue::DeploymentFields { .. },
        ) = (&self.setting, other)
        {
            // Such a tombstone has no values, so only the field `removed` gets its version.
            self.setting = other.in_same_form(&self.setting);
            self.stamps.expand_to_fields(&[SETTING_TOMBSTONE_FIELD]);
        } else if let SiteSyncedSettingValue::DeploymentFields { .. }
        | SiteSyncedSettingValue::OptionFields(..) = other
        {
            self.make_per_field();
        }
    }
}

impl SiteSyncedSettingValue {
    /// `new`, in the per-field form if this setting has that form.
    pub(super) fn in_same_form(&self, new: &Self) -> Self {
        match (self, new) {
            (Self::DeploymentFields { deployment, .. }, Self::Deployment(_, new)) => {
                Self::of_deployment(new.as_ref().unwrap_or(deployment), new.is_none())
            }
            (Self::OptionFields(..), Self::Options(id, new)) => {
                Self::OptionFields(id.clone(), new.clone())
            }
            _ => new.clone(),
        }
    }

    /// The models that it refers to.
    pub(super) fn revisions(&self) -> Vec<Hash> {
        match self {
            Self::Deployment(_, Some(deployment)) | Self::DeploymentFields { deployment, .. } => {
                deployment.revisions().collect()
            }
            _ => Vec::new(),
        }
    }

    /// The deployments that it leads to.
    pub(super) fn targets(&self) -> Vec<DeploymentId> {
        match self {
            Self::Route(_, Some(route)) => route.deployments().cloned().collect(),
            Self::Alias(_, Some(target)) => vec![target.clone()],
            _ => Vec::new(),
        }
    }

    fn of_deployment(deployment: &Deployment, is_removed: bool) -> Self {
        let deployment = deployment.clone().into();
        Self::DeploymentFields {
            deployment,
            is_removed,
        }
    }
}

impl ReplicatedState {
    /// The deployments that were removed, and are only served because a route or an alias leads to them.
    pub(crate) fn removed_but_served_deployments(&self) -> impl Iterator<Item = &DeploymentId> {
        let served = self.config.deployments.keys();
        served.filter(|id| {
            self.per_field_deployment(id)
                .is_some_and(|decided| decided.is_removed)
        })
    }

    /// Keeps a new deployment from inheriting the options of a removed one with its name.
    pub(crate) fn reset_removed_options(&mut self, journal: &mut ApplyJournal, id: &DeploymentId) {
        let setting_id = SettingId::Options(id.clone());
        if self.per_field_deployment(id).is_some() && self.sites.decisions.contains_key(&setting_id)
        {
            self.record_setting_change(journal, setting_id);
        }
    }

    /// Makes the configuration agree with a per-field deployment, and with what leads to it.
    pub(super) fn reconcile_deployment(&mut self, journal: &mut ApplyJournal, id: &DeploymentId) {
        let Some(DeploymentSettingValue {
            deployment,
            is_removed,
        }) = self.per_field_deployment(id)
        else {
            return;
        };
        let revisions = deployment.revisions();
        let is_served = !is_removed || self.config.routes_and_aliases_to(id).next().is_some();
        let served = is_served.then(|| Box::new(deployment.clone()));

        set_config_row(journal, &mut self.config.deployments, id.clone(), served);
        if !is_served {
            self.config.set_rollout(journal, id, None);
        }
        self.reconcile_options(journal, id);
        revisions.for_each(|revision| self.reconcile_model(journal, revision));
    }

    /// Makes the configuration agree with a deployment's decided options. Those of a removed deployment stay in their
    /// decision.
    pub(super) fn reconcile_options(&mut self, journal: &mut ApplyJournal, id: &DeploymentId) {
        let is_removed =
            self.per_field_deployment(id).is_some() && !self.config.deployments.contains_key(id);
        let decision = self.sites.decisions.get(&SettingId::Options(id.clone()));
        let options = match decision
            .filter(|_| !is_removed)
            .map(|decided| &decided.setting)
        {
            Some(
                SiteSyncedSettingValue::Options(_, options)
                | SiteSyncedSettingValue::OptionFields(_, options),
            ) => options.clone(),
            _ => Extensible::default(),
        };
        let deployment = id.clone();
        self.config.store_options(
            journal,
            DeploymentOptions {
                deployment,
                options,
            },
        );
    }

    /// A deployment whose decision is per-field.
    fn per_field_deployment(&self, id: &DeploymentId) -> Option<DeploymentSettingValue<'_>> {
        let decision = self
            .sites
            .decisions
            .get(&SettingId::Deployment(id.clone()))?;
        match &decision.setting {
            SiteSyncedSettingValue::DeploymentFields {
                deployment,
                is_removed,
            } => Some(DeploymentSettingValue {
                deployment,
                is_removed: *is_removed,
            }),
            _ => None,
        }
    }
}
