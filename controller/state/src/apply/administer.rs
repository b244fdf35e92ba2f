//! Runs an administrator's command, and records how its subject was before and after.
//!
//! The record is made by the entry that makes the change, so neither exists without the other.

use izar_common::id::DeploymentId;
use izar_common::planted::Bug;
use izar_common::wire::level;
use std::net::IpAddr;

use serde_json::{Value, json};

use crate::access::authority::Authority;
use crate::access::filters::Filter;
use crate::audit::acts::{Act, Call};
use crate::base::journal::Step;
use crate::base::rejection::{Rejection, recorded};
use crate::command::{Command, Effect};
use crate::turns::Origin;
use crate::{Event, State};

impl State {
    /// Runs a command if its caller's key still allows it.
    pub(super) fn run_authorized(
        &mut self,
        step: &mut Step,
        proposer: &Origin,
        authority: &Authority,
        now_ms: u64,
        command: &Command,
    ) -> Result<(), Rejection> {
        let allowed = match Bug::SkipsKeyAtCommit.is_planted() {
            true => Ok(()),
            false => self.check_authority(authority, now_ms),
        };
        if let (Ok(()), Some(key)) = (&allowed, &authority.key) {
            self.note_use(step, key, step.at);
        }
        let Command::Administer { call, effect } = command else {
            allowed?;
            return self.run(step, proposer, command);
        };
        let address = Some(authority.address);
        match (allowed, effect) {
            (Err(rejection), Effect::Change(_)) => {
                let refused = Effect::Refused(recorded::text(&rejection));
                self.administer(step, proposer, call, &refused, address)?;
                Err(rejection)
            }
            // A local act has already happened, so it is recorded in any case.
            _ => self.administer(step, proposer, call, effect, address),
        }
    }

    pub(super) fn administer(
        &mut self,
        step: &mut Step,
        proposer: &Origin,
        call: &Call,
        effect: &Effect,
        address: Option<IpAddr>,
    ) -> Result<(), Rejection> {
        let mut result = Ok(());
        let (before, after, refused) = match effect {
            Effect::Change(command) => {
                let before = self.subject(command);
                result = self.run(step, proposer, command);
                // The handler starts again, and one call is one act.
                if result == Err(Rejection::Outdated) {
                    return result;
                }
                (
                    before,
                    self.subject(command),
                    result.as_ref().err().map(recorded::text),
                )
            }
            Effect::Local { before, after } => (json!(before), json!(after), None),
            Effect::Refused(reason) => (Value::Null, Value::Null, Some(reason.clone())),
        };
        let act = Act {
            call: call.clone(),
            node: proposer.node.clone(),
            before,
            after,
            refused,
            address,
        };
        self.audit(step, Event::Administered { act: act.into() });
        result
    }

    /// Describes what a command is about, as it is now. Leaves out secrets, even sealed or hashed.
    fn subject(&self, command: &Command) -> Value {
        let config = &self.config;
        match command {
            Command::IfUnchanged { command, .. } => self.subject(command),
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
            Command::PutFilter(Filter { project, .. }) | Command::RemoveFilter(project) => {
                config.describe_filter(project)
            }
            Command::SetGuard { project, .. } => config.describe_guard(project),
            Command::SetProviderAccess {
                project, provider, ..
            } => config.describe_access(project, provider),
            Command::SetDisplayName { of, .. } => json!({"display_name": self.display_name(of)}),
            Command::SetSafeguards(_) => config.describe_safeguards(),
            Command::RegisterModel(manifest) => config.describe_model(manifest.revision()),
            Command::RemoveModel(revision) => config.describe_model(*revision),
            Command::Deploy(deployment) | Command::Redeploy { deployment, .. } => {
                config.describe_deployment(&deployment.id)
            }
            Command::Undeploy(id) => config.describe_deployment(id),
            Command::SetOptions { new, .. } => {
                self.naming(&new.deployment, config.describe_options(&new.deployment))
            }
            Command::SetRollout { deployment, .. } => {
                self.naming(deployment, config.describe_rollout(deployment))
            }
            Command::SetAlias { alias, .. } => config.describe_alias(alias),
            Command::SetRoute { name, .. } => config.describe_route(name),
            Command::SetStanding { agent, .. } => config.describe_standing(agent),
            Command::ReleaseGpu { gpu, .. } => config.describe_gpu(gpu),
            Command::SetMembers(_) => config.describe_members(),
            Command::RevokeCertificates(new) => config.describe_revocation(new),
            Command::NoteBackup(_) => self.cluster.describe_backup(),
            Command::Alerts(order) => self.alerts().describe(order),
            Command::Audit(order) => config.describe_audit_order(order),
            Command::Objects(_) => self.objects.describe(),
            Command::Ageing(_) => self.ageing.describe(),
            Command::Erase { project, turn } => self.describe_erasable(project, *turn),
            Command::Erasures(order) => self.describe_erasure_order(order),
            Command::ImportExchanges(all) => self.describe_import(all),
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

    /// Adds the deployment's name, which the path of an order to deploy lacks.
    fn naming(&self, deployment: &DeploymentId, mut described: Value) -> Value {
        if self.usable_level() >= level::FOURTH {
            described["id"] = json!(deployment);
        }
        described
    }
}
