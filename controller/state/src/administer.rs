//! Runs an administrator's command, and records how its subject was before and after.
//!
//! The record is made by the entry that makes the change, so neither exists without the other.

mod refusals;

use std::net::IpAddr;

use izar_common::id::KeyId;
use serde_json::{Value, json};

use crate::acts::{Act, Call};
use crate::alerts::{Order, Silence};
use crate::authority::Authority;
use crate::command::{Command, Effect, Origin, Rejection};
use crate::filters::Filter;
use crate::{Credential, State, Step, audit};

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
        let allowed = self.check_authority(authority, now_ms);
        let Command::Administer { call, effect } = command else {
            allowed?;
            return self.run(step, proposer, command);
        };
        let address = Some(authority.address);
        match (allowed, effect) {
            (Err(rejection), Effect::Change(_)) => {
                let refused = Effect::Refused(refusals::text(&rejection));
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
                (
                    before,
                    self.subject(command),
                    result.as_ref().err().map(refusals::text),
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
        self.audit(step, audit::Event::Administered { act: act.into() });
        result
    }

    /// Describes what a command is about, as it is now. Leaves out secrets, even sealed or hashed.
    fn subject(&self, command: &Command) -> Value {
        let config = &self.config;
        let model = |revision| {
            json!(
                config
                    .models
                    .get(&revision)
                    .map(|model| json!({"name": model.manifest.name, "revision": revision}))
            )
        };
        let stored = |tenant| json!({"stored_bytes": self.context_bytes(tenant)});
        match command {
            Command::CreateKey(key) => self.describe_key(&key.id),
            Command::RevokeKey(key)
            | Command::DeleteKey(key)
            | Command::RetireSecret(key)
            | Command::SetPolicy { key, .. }
            | Command::SetNote { key, .. }
            | Command::AddSecret { key, .. } => self.describe_key(key),
            Command::Remove(removal) => json!({"removed": config.removals.contains(removal)}),
            Command::PutTenant(tenant) => json!(config.tenants.get(&tenant.id)),
            Command::PutProject(project) => json!(config.projects.get(&project.id)),
            Command::PutFilter(Filter { project, .. }) | Command::RemoveFilter(project) => {
                json!({"word_list": config.filters.get(project).map(|filter| filter.version)})
            }
            Command::RegisterModel(manifest) => model(manifest.revision()),
            Command::RemoveModel(revision) => model(*revision),
            Command::Deploy(deployment) | Command::Redeploy { deployment, .. } => {
                json!(config.deployments.get(&deployment.id))
            }
            Command::Undeploy(id) => json!(config.deployments.get(id)),
            Command::SetOptions { new, .. } => json!(config.options_of(&new.deployment)),
            Command::SetSafeguards(_) => json!(config.safeguards),
            Command::SetMembers(_) => json!(config.members),
            Command::SetAlias { alias, .. } => json!(config.aliases.get(alias)),
            Command::SetStanding { agent, .. } => json!(config.standings.get(agent)),
            Command::ReleaseGpu { gpu, .. } => json!(config.gpus.get(gpu)),
            Command::RevokeCertificates(new) => {
                json!(
                    config
                        .revoked
                        .iter()
                        .find(|old| (old.role, &old.node) == (new.role, &new.node))
                )
            }
            Command::Sites(_) => json!({"partner_lost": self.is_partner_lost()}),
            Command::Alerts(Order::Silence(Silence { name, .. }) | Order::Unsilence(name)) => {
                json!(self.alerts.silences.get(name))
            }
            Command::Audit(
                audit::Order::Hold(audit::LegalHold { name, .. }) | audit::Order::Release(name),
            ) => {
                json!(config.holds.get(name))
            }
            Command::Objects(_) => {
                let owners: Vec<u64> = self.spaces().iter().map(|space| space.owner).collect();
                json!({"owners": owners})
            }
            Command::Ageing(_) => self.describe_date(),
            Command::NoteBackup(_) => json!(self.last_backup),
            Command::Erase {
                project,
                turn: None,
            } => {
                json!({"conversations": self.config.projects.get(project).map_or(0, |owner| self.erasable(&owner.tenant, project))})
            }
            Command::Erase {
                project,
                turn: Some(turn),
            } => {
                json!({"turns": self.visible_holding(project, *turn).map_or(0, |chain| chain.len())})
            }
            Command::Erasures(order) => self.erasure_subject(order),
            Command::ImportExchanges(all) => {
                json!(all.first().map(|(first, _)| stored(&first.tenant)))
            }
            // The others change nothing that can be shown, or only controllers propose them.
            _ => Value::Null,
        }
    }

    fn describe_key(&self, id: &KeyId) -> Value {
        let Some(key) = self.config.keys.get(id) else {
            return Value::Null;
        };
        let secrets = match &key.credential {
            Credential::Bearer { .. } => 1,
            Credential::Pair { secrets } => secrets.len(),
        };
        json!({
            "id": id, "project": key.project, "status": key.status, "secrets": secrets,
            "max_concurrent": key.max_concurrent, "policy": key.policy, "note": key.note, "roles": key.roles,
        })
    }
}
