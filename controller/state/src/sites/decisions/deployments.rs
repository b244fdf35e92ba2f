//! Merges deployments and their options field by field, from feature level 4 on.
//!
//! Earlier levels have one version for a whole deployment, and one for all its options. Such a decision is
//! *split* when it is next changed, or meets a split one: each of its fields gets that version.
//!
//! A split deployment keeps its values and its options when it is removed. If the other site has meanwhile
//! pointed a route or an alias at it, both sites go on serving it, until nothing leads to it.

use izar_common::id::{DeploymentId, Hash};
use izar_common::wire::Tagged;

use super::fields::{DEPLOYMENT_FIELDS, REMOVED};
use super::{Decision, Setting, Subject, set};
use crate::State;
use crate::base::journal::Step;
use crate::deployments::Deployment;
use crate::deployments::options::DeploymentOptions;

/// The options that existed when they had one version. It is a stored format, so later ones stay out.
const EARLIER_OPTIONS: [&str; 7] = [
    "max_answer_tokens",
    "exact_prompt",
    "idle_after_s",
    "truncate_inputs",
    "max_replicas",
    "scale_up_after_s",
    "scale_down_after_s",
];

impl Decision {
    /// Gives each field of a deployment, or each option, a version of its own.
    pub(super) fn split(&mut self) {
        if let Setting::Deployment(_, Some(deployment)) = &self.setting {
            self.setting = Setting::of_deployment(deployment, false);
            self.stamps.split(&DEPLOYMENT_FIELDS);
        } else if let Setting::Options(id, options) = &self.setting {
            self.setting = Setting::OptionFields(id.clone(), options.clone());
            self.stamps.split(&EARLIER_OPTIONS);
        }
    }

    /// Splits both decisions if either is split.
    pub(super) fn align(&mut self, other: &mut Self) {
        self.split_like(&other.setting);
        other.split_like(&self.setting);
    }

    fn split_like(&mut self, other: &Setting) {
        if let (Setting::Deployment(_, None), Setting::DeploymentFields { .. }) =
            (&self.setting, other)
        {
            // Such a tombstone has no values, so it has no say in them.
            self.setting = other.in_same_form(&self.setting);
            self.stamps.split(&[REMOVED]);
        } else if let Setting::DeploymentFields { .. } | Setting::OptionFields(..) = other {
            self.split();
        }
    }
}

impl Setting {
    /// `new`, in the form of a split setting if this is one.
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

impl State {
    /// The deployments that were removed, and are only served because a route or an alias leads to them.
    pub(crate) fn kept_deployments(&self) -> impl Iterator<Item = &DeploymentId> {
        let served = self.config.deployments.keys();
        served.filter(|id| matches!(self.split_deployment(id), Some((_, true))))
    }

    /// Keeps a new deployment from inheriting the options of a removed one with its name.
    pub(crate) fn reset_removed_options(&mut self, step: &mut Step, id: &DeploymentId) {
        let subject = Subject::Options(id.clone());
        if self.split_deployment(id).is_some() && self.sites.decisions.contains_key(&subject) {
            self.decide(step, subject);
        }
    }

    /// Makes the configuration agree with a split deployment, and with what leads to it.
    pub(super) fn enact_deployment(&mut self, step: &mut Step, id: &DeploymentId) {
        let Some((deployment, is_removed)) = self.split_deployment(id) else {
            return;
        };
        let revisions = deployment.revisions();
        let is_served = !is_removed || self.config.leading_to(id).next().is_some();
        let served = is_served.then(|| Box::new(deployment.clone()));

        set(step, &mut self.config.deployments, id.clone(), served);
        if !is_served {
            self.config.set_rollout(step, id, None);
        }
        self.enact_options(step, id);
        revisions.for_each(|revision| self.enact_model(step, revision));
    }

    /// Likewise for its options. Those of a removed deployment stay in their decision.
    pub(super) fn enact_options(&mut self, step: &mut Step, id: &DeploymentId) {
        let is_removed =
            self.split_deployment(id).is_some() && !self.config.deployments.contains_key(id);
        let decision = self.sites.decisions.get(&Subject::Options(id.clone()));
        let options = match decision.filter(|_| !is_removed).map(|it| &it.setting) {
            Some(Setting::Options(_, options) | Setting::OptionFields(_, options)) => {
                options.clone()
            }
            _ => Tagged::default(),
        };
        let deployment = id.clone();
        self.config.store_options(
            step,
            DeploymentOptions {
                deployment,
                options,
            },
        );
    }

    /// A split deployment, and whether it was removed.
    fn split_deployment(&self, id: &DeploymentId) -> Option<(&Deployment, bool)> {
        let decision = self.sites.decisions.get(&Subject::Deployment(id.clone()))?;
        match &decision.setting {
            Setting::DeploymentFields {
                deployment,
                is_removed,
            } => Some((deployment, *is_removed)),
            _ => None,
        }
    }
}
