//! Applies an administrator's command, and records its target in the audit trail, before and after the change.
//!
//! The entry that makes the change also writes the record, so neither exists without the other.

use izar_common::id::DeploymentId;
use izar_common::planted_bugs::PlantedBug;
use izar_common::wire::level;
use std::net::IpAddr;

use serde_json::{Value, json};

use crate::access::authority::CallerAndRequiredScope;
use crate::access::filters::ProjectWordList;
use crate::audit::acts::{AdminCallActorAndRequest, AdminCallAuditRecord};
use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, audit_text};
use crate::command::{AdminCallEffect, Command};
use crate::sites::PartnerSiteCommand;
use crate::turns::ControllerIncarnation;
use crate::{AuditEvent, ReplicatedState};

impl ReplicatedState {
    /// Applies a command if its caller's key still allows it.
    pub(super) fn apply_authorized(
        &mut self,
        journal: &mut ApplyJournal,
        proposer: &ControllerIncarnation,
        authority: &CallerAndRequiredScope,
        now_ms: u64,
        command: &Command,
    ) -> Result<(), CommandRejection> {
        let allowed = if PlantedBug::SkipsKeyAtCommit.is_planted() {
            Ok(())
        } else {
            self.check_authority(authority, now_ms)
        };
        if let (Ok(()), Some(key)) = (&allowed, &authority.key) {
            self.record_key_use(journal, key, journal.proposed_at);
        }
        let Command::Administer { call, effect } = command else {
            allowed?;
            return self.apply_command(journal, proposer, command);
        };
        let address = Some(authority.address);
        match (allowed, effect) {
            (Err(rejection), AdminCallEffect::Change(_)) => {
                let refused = AdminCallEffect::Refused(audit_text::of_rejection(&rejection));
                self.apply_admin_act(journal, proposer, call, &refused, address)?;
                Err(rejection)
            }
            // A local act has already happened, so it is recorded in any case.
            _ => self.apply_admin_act(journal, proposer, call, effect, address),
        }
    }

    pub(super) fn apply_admin_act(
        &mut self,
        journal: &mut ApplyJournal,
        proposer: &ControllerIncarnation,
        call: &AdminCallActorAndRequest,
        effect: &AdminCallEffect,
        address: Option<IpAddr>,
    ) -> Result<(), CommandRejection> {
        let mut result = Ok(());
        let (before, after, refused) = match effect {
            AdminCallEffect::Change(command) => {
                let before = self.describe_target(command);
                result = self.apply_command(journal, proposer, command);
                // The handler retries, and one call must be recorded as only one act.
                if result == Err(CommandRejection::Outdated) {
                    return result;
                }
                (
                    before,
                    self.describe_target(command),
                    result.as_ref().err().map(audit_text::of_rejection),
                )
            }
            AdminCallEffect::Local { before, after } => (json!(before), json!(after), None),
            AdminCallEffect::Refused(reason) => (Value::Null, Value::Null, Some(reason.clone())),
        };
        let act = AdminCallAuditRecord {
            call: call.clone(),
            node: proposer.node.clone(),
            before,
            after,
            refused,
            address,
        };
        self.audit(journal, AuditEvent::Administered { act: act.into() });
        result
    }

    /// Describes the current state of a command's target. Leaves out secrets, even sealed or hashed ones.
    fn describe_target(&self, command: &Command) -> Value {
        let config = &self.config;
        match command {
            Command::IfUnchanged { command, .. } => self.describe_target(command),
            Command::CreateKey(key) => config.describe_key(&key.id),
            Command::RevokeKey(key)
            | Command::DeleteKey(key)
            | Command::RetireSecret(key)
            | Command::SetPolicy { key, .. }
            | Command::SetNote { key, .. }
            | Command::AddSecret { key, .. } => config.describe_key(key),
            Command::Remove(removal) => config.describe_removal(removal),
            Command::PutTenant(tenant) => config.describe_tenant(&tenant.id),
            Command::PutProject(project) => config.describe_project(&project.id),
            Command::PutFilter(ProjectWordList { project, .. })
            | Command::RemoveFilter(project) => config.describe_filter(project),
            Command::SetGuard { project, .. } => config.describe_guard(project),
            Command::SetProviderAccess {
                project, provider, ..
            } => config.describe_provider_access(project, provider),
            Command::SetDisplayName { of, .. } => json!({"display_name": self.display_name(of)}),
            Command::SharePrefixCache { tenant, .. } => {
                json!({"share_prefix_cache": self.shares_prefix_cache(tenant)})
            }
            Command::SetMonthlyBudget { account, .. } => {
                json!({"tokens_per_month": config.monthly_budgets.get(account)})
            }
            Command::SetSafeguards(_) => config.describe_safeguards(),
            Command::RegisterModel(manifest) => config.describe_model(manifest.revision()),
            Command::RemoveModel(revision) => config.describe_model(*revision),
            Command::Deploy(deployment) | Command::Redeploy { deployment, .. } => {
                config.describe_deployment(&deployment.id)
            }
            Command::Undeploy(id) => config.describe_deployment(id),
            Command::SetOptions { new, .. } => {
                self.with_deployment_id(&new.deployment, config.describe_options(&new.deployment))
            }
            Command::SetRollout { deployment, .. } => {
                self.with_deployment_id(deployment, config.describe_rollout(deployment))
            }
            Command::SetAlias { alias, .. } => config.describe_alias(alias),
            Command::SetRoute { name, .. } => config.describe_route(name),
            Command::SetStanding { agent, .. } => config.describe_cordon_state(agent),
            Command::ReleaseGpu { gpu, .. } => config.describe_gpu(gpu),
            Command::SetMembers(_) => config.describe_members(),
            Command::RevokeCertificates(new) => config.describe_revocation(new),
            Command::NoteBackup(_) => self.cluster.describe_backup(),
            Command::Alerts(command) => self.alerts().describe(command),
            Command::Audit(command) => config.describe_audit_command(command),
            Command::Objects(_) => self.objects.describe(),
            Command::Ageing(_) => self.site_date.describe(),
            Command::Erase { project, turn } => self.describe_erasable(project, *turn),
            Command::Erasures(command) => self.describe_erasure_command(command),
            Command::ImportExchanges(exchanges) => self.describe_import(exchanges),
            Command::Sites(PartnerSiteCommand::AcceptLack { lack, .. }) => {
                json!({"lack": lack, "accepted": self.is_lack_accepted(lack)})
            }
            Command::Sites(_) => self.describe_partner(),
            // The others change nothing that can be shown, or only controllers propose them.
            Command::SetPlan { .. }
            | Command::OpenTurn(..)
            | Command::CloseTurn { .. }
            | Command::CloseOrphans { .. }
            | Command::ReleaseTokens(..)
            | Command::CompactLog { .. }
            | Command::ResumeTurn { .. }
            | Command::HoldGpu { .. }
            | Command::Readmit { .. }
            | Command::OrderRepair { .. }
            | Command::EndRepair { .. }
            | Command::ReportProgram { .. }
            | Command::RehashKey { .. }
            | Command::CountRequest(..)
            | Command::AppendTurn { .. }
            | Command::Expire
            | Command::PurgeLog { .. }
            | Command::RepeatErasures(..)
            | Command::RepeatProhibitions(..)
            | Command::Submit { .. }
            | Command::StopBackground { .. }
            | Command::Administer { .. }
            | Command::AdoptTurn(..)
            | Command::Items(..)
            | Command::ClearCache(..)
            | Command::SetAsleep { .. }
            | Command::UpdateMasterKeys(..)
            | Command::ResealSecrets(..)
            | Command::History(..)
            | Command::Authorized { .. }
            | Command::SubmitForUser { .. }
            | Command::Scale(..) => Value::Null,
        }
    }

    /// Adds the deployment's name to a description, because the path of a deploy request lacks it.
    fn with_deployment_id(&self, deployment: &DeploymentId, mut description: Value) -> Value {
        if self.shared_feature_level() >= level::FEATURE_LEVEL_4 {
            description["id"] = json!(deployment);
        }
        description
    }
}
