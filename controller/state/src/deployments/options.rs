//! The options of a deployment that came after [`super::Deployment`] was frozen.
//!
//! They are a row of their own, which exists only while an option is set. So a state without any
//! has the same bytes as in the first release.

use izar_common::id::DeploymentId;
use izar_common::wire::level::{FEATURE_LEVEL_5, FEATURE_LEVEL_6};
use izar_common::wire::{Extensible, WireMessage};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::names::SettingId;
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};
use crate::{ReplicatedConfig, ReplicatedState};

/// What `izar models set` changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServingOptions {
    /// Answers end after this many tokens, whatever the request asks for.
    pub max_answer_tokens: Option<u32>,
    /// Conversations reach the model's template or encoder as the client sent them. Never `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact_prompt: Option<bool>,
    /// Its workers are stopped after this long without a request. Never 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_after_s: Option<u32>,
    /// Conversations and texts that are too long are cut instead of refused. Never `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub truncate_inputs: Option<bool>,
    /// The load may raise the number of replicas up to this. Never 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_replicas: Option<u32>,
    /// A replica is added when requests have kept waiting for this long; 60 by default. Never 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_up_after_s: Option<u32>,
    /// A replica is drained when it was not needed for this long; 900 by default. Never 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_down_after_s: Option<u32>,
    /// Token ids that clients send for embeddings are those of this model's tokenizer. Never `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust_token_ids: Option<bool>,
}

/// The options of one deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentOptions {
    pub deployment: DeploymentId,
    pub options: Extensible<ServingOptions>,
}

/// A deployment whose workers are stopped until the next request. Each site has its own such rows.
#[derive(Serialize, Deserialize)]
pub(crate) struct SleepingDeploymentRow(DeploymentId);

impl ServingOptions {
    /// The feature level that a reader needs.
    pub fn level(&self) -> u16 {
        self.trust_token_ids
            .map_or(FEATURE_LEVEL_5, |_| FEATURE_LEVEL_6)
    }

    /// `scale_up_after_s`, or its default.
    pub fn scale_up_delay_s(&self) -> u32 {
        self.scale_up_after_s.unwrap_or(60)
    }

    /// `scale_down_after_s`, or its default.
    pub fn scale_down_delay_s(&self) -> u32 {
        self.scale_down_after_s.unwrap_or(900)
    }
}

impl ReplicatedConfig {
    /// The options of a deployment; the defaults if none are set.
    pub fn options_of(&self, deployment: &DeploymentId) -> Extensible<ServingOptions> {
        let row = self.options.get(deployment);
        row.map(|row| row.options.clone()).unwrap_or_default()
    }

    /// Replaces a deployment's options, if they still are what the command was computed from.
    pub(crate) fn set_options(
        &mut self,
        journal: &mut ApplyJournal,
        was: &Extensible<ServingOptions>,
        new: &DeploymentOptions,
    ) -> Result<(), CommandRejection> {
        let id = &new.deployment;
        if !self.deployments.contains_key(id) {
            return Err(CommandRejection::UnknownDeployment(id.clone()));
        }
        if self.options_of(id) != *was {
            return Err(CommandRejection::ChangedMeanwhile(id.clone()));
        }
        self.store_options(journal, new.clone());
        Ok(())
    }

    /// Wakes a deployment, or puts it to sleep if its options still allow that.
    pub(crate) fn set_asleep(
        &mut self,
        journal: &mut ApplyJournal,
        id: &DeploymentId,
        asleep: bool,
    ) {
        if asleep && self.options_of(id).idle_after_s.is_some() {
            self.asleep.insert(id.clone());
            journal.save(&SleepingDeploymentRow(id.clone()));
            self.clamp_scaled_replicas(journal, id);
        } else if self.asleep.remove(id) {
            journal.delete(&SleepingDeploymentRow(id.clone()));
        }
    }

    pub(crate) fn store_options(&mut self, journal: &mut ApplyJournal, new: DeploymentOptions) {
        let id = new.deployment.clone();
        if new.options.idle_after_s.is_none() {
            self.set_asleep(journal, &id, false);
        }
        if *new.options != ServingOptions::default() {
            journal.save(&new);
            self.options.insert(id.clone(), new);
        } else if let Some(old) = self.options.remove(&id) {
            journal.delete(&old);
        }
        self.clamp_scaled_replicas(journal, &id);
    }
}

impl ReplicatedState {
    /// Removes a deployment's options at both sites, so that no later deployment inherits them.
    pub(super) fn forget_options(&mut self, journal: &mut ApplyJournal, id: &DeploymentId) {
        self.config.set_asleep(journal, id, false);
        if let Some(old) = self.config.options.remove(id) {
            journal.delete(&old);
            self.record_setting_change(journal, SettingId::Options(id.clone()));
        }
        self.config.clamp_scaled_replicas(journal, id);
    }
}

impl WireMessage for DeploymentOptions {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 35;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for DeploymentOptions {
    fn id(&self) -> impl AsRef<[u8]> {
        self.deployment.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.options.values().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.options.insert(self.deployment.clone(), self);
        Ok(())
    }
}

impl WireMessage for SleepingDeploymentRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 38;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for SleepingDeploymentRow {
    fn id(&self) -> impl AsRef<[u8]> {
        self.0.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state
            .config
            .asleep
            .iter()
            .for_each(|id| visit(&Self(id.clone())));
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.asleep.insert(self.0);
        Ok(())
    }
}
