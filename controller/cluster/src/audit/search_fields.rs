//! The fields of a record that searches filter by. Parsing only these is several times faster than parsing the whole
//! record.

use std::borrow::Cow;

use izar_admin_types::audit::rows::AuditRowKind;
use izar_admin_types::audit::{ChangeTarget, ChangeTargetKind};
use izar_common::clock::Hlc;
use izar_common::id::TurnId;
use izar_history::changes::{project_of, target_of};
use izar_state::audit::{AuditEvent, AuditRecordFrame, Error};
use izar_state::erasures::ErasureTarget;
use serde::Deserialize;

/// The events that name a key, but not its project.
pub const KEY_CHANGE_EVENTS: [&str; 5] = [
    "policy_set",
    "secret_added",
    "secret_retired",
    "key_revoked",
    "key_deleted",
];

/// The other events that an administrator's act can write. They come directly before its own record.
pub const OTHER_CHANGE_EVENTS: [&str; 20] = [
    "key_created",
    "tenant_set",
    "project_set",
    "filter_set",
    "filter_removed",
    "erased",
    "text_key_destroyed",
    "model_registered",
    "model_removed",
    "deployed",
    "undeployed",
    "scaled",
    "alias_set",
    "standing_set",
    "gpu_released",
    "certificates_revoked",
    "drill_planned",
    "site_loss",
    "site_leave",
    "site_retired",
];

/// Names are plain ASCII, so they can be borrowed from the JSON.
#[derive(Debug)]
pub struct AuditSearchFields<'a> {
    pub site: &'a str,
    pub ms: u64,
    pub event: &'a str,
    pub request: Option<TurnId>,
    /// For an act, the project that it was about.
    pub project: Option<Cow<'a, str>>,
    /// For an act, the administrator's key.
    pub key: Option<&'a str>,
    pub actor: Option<Cow<'a, str>>,
    pub status: Option<u16>,
    pub kind: AuditRowKind,
    /// Only the opening of a turn has these two.
    pub tenant: Option<&'a str>,
    pub model: Option<&'a str>,
    pub target: Option<ChangeTarget>,
}

#[derive(Deserialize)]
struct PartlyParsedAuditRecord<'a> {
    site: &'a str,
    at: Hlc,
    #[serde(borrow)]
    what: PartlyParsedAuditEvent<'a>,
}

#[derive(Deserialize)]
struct PartlyParsedAuditEvent<'a> {
    event: &'a str,
    #[serde(borrow)]
    opening: Option<PartlyParsedTurnOpening<'a>>,
    turn: Option<TurnId>,
    #[serde(borrow)]
    project: Option<PartlyParsedAuditProjectField<'a>>,
    key: Option<&'a str>,
    status: Option<u16>,
    #[serde(borrow)]
    act: Option<PartlyParsedAdminAuditEvent<'a>>,
    /// The method and the path of a call.
    #[serde(borrow)]
    request: Option<Cow<'a, str>>,
}

#[derive(Deserialize)]
struct PartlyParsedAdminAuditEvent<'a> {
    /// A person's name may have escapes.
    #[serde(borrow)]
    actor: Cow<'a, str>,
}

#[derive(Deserialize)]
struct PartlyParsedTurnOpening<'a> {
    turn: TurnId,
    tenant: &'a str,
    project: &'a str,
    key: &'a str,
    deployment: &'a str,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum PartlyParsedAuditProjectField<'a> {
    Name(&'a str),
    Settings { id: &'a str },
}

impl<'a> AuditSearchFields<'a> {
    pub fn parse(frame: &AuditRecordFrame<'a>) -> Result<Self, Error> {
        let PartlyParsedAuditRecord { site, at, what } =
            serde_json::from_slice(frame.payload()).map_err(|_| Error::Damaged(frame.offset))?;
        let project = what.project.map(
            |(PartlyParsedAuditProjectField::Name(id)
             | PartlyParsedAuditProjectField::Settings { id })| id,
        );
        let opening = what.opening.as_ref();
        let (request, project, key) = match opening {
            Some(opening) => (Some(opening.turn), Some(opening.project), Some(opening.key)),
            None => (what.turn, project, what.key),
        };
        // The record of an erasure has a reserved id there, unless it is about one turn or item.
        let request = request.filter(|id| {
            matches!(
                ErasureTarget::decode(Some(*id)),
                ErasureTarget::TurnOrItem(_)
            )
        });
        let actor = what.act.map(|act| act.actor);
        let key = match actor {
            Some(Cow::Borrowed(name)) => name.strip_prefix("key:"),
            _ => key,
        };
        let kind = match AuditRowKind::of_status(what.status) {
            AuditRowKind::Request if what.request.as_deref().is_some_and(is_read) => {
                AuditRowKind::Read
            }
            _ if request.is_none() => AuditRowKind::Event,
            kind => kind,
        };
        let mut fields = Self {
            site,
            ms: at.ms(),
            event: what.event,
            request,
            project: project.map(Cow::Borrowed),
            key,
            actor,
            status: what.status,
            kind,
            tenant: opening.map(|opening| opening.tenant),
            model: opening.map(|opening| opening.deployment),
            target: None,
        };
        if fields.event == "administered" || is_change_event(fields.event) {
            // These records are rare, so they are parsed whole.
            fields.describe_change(frame.record()?.what);
        }
        Ok(fields)
    }

    /// The name of what was changed, if it is of this kind.
    pub fn changed(&self, kind: ChangeTargetKind) -> Option<&str> {
        let target = self.target.as_ref().filter(|target| target.kind == kind);
        target.map(|target| target.name.as_str())
    }

    fn describe_change(&mut self, event: AuditEvent) {
        use ChangeTargetKind as Kind;
        let target = |kind, name: &str| {
            let name = name.to_owned();
            Some(ChangeTarget { kind, name })
        };
        self.kind = AuditRowKind::Change;
        self.target = match event {
            AuditEvent::Administered { act } => {
                if act.refused.is_some() {
                    self.kind = AuditRowKind::Refused;
                } else if is_read(&act.call.request) {
                    self.kind = AuditRowKind::Read;
                }
                self.project = project_of(&act).map(Cow::Owned);
                target_of(&act)
            }
            AuditEvent::FilterSet { filter } => {
                self.project = Some(Cow::Owned(filter.project.to_string()));
                target(Kind::Project, filter.project.as_str())
            }
            AuditEvent::TenantSet { tenant } => target(Kind::Tenant, tenant.id.as_str()),
            AuditEvent::ModelRegistered { name, .. } | AuditEvent::ModelRemoved { name, .. } => {
                target(Kind::Model, &name)
            }
            AuditEvent::Deployed { deployment, .. }
            | AuditEvent::Undeployed { deployment }
            | AuditEvent::Scaled { deployment, .. } => {
                target(Kind::Deployment, deployment.as_str())
            }
            AuditEvent::AliasSet { alias, .. } => target(Kind::Route, alias.as_str()),
            AuditEvent::StandingSet { agent, .. } => target(Kind::Agent, agent.as_str()),
            _ => match (self.key, &self.project) {
                (Some(key), _) => target(Kind::Key, key),
                (None, Some(project)) => target(Kind::Project, project),
                (None, None) => None,
            },
        };
    }
}

pub fn is_change_event(event: &str) -> bool {
    KEY_CHANGE_EVENTS.contains(&event) || OTHER_CHANGE_EVENTS.contains(&event)
}

fn is_read(call: &str) -> bool {
    call.starts_with("GET ")
}
