//! Says what an administrator's act was about, such as a deployment, a key or a project. Pure.

use std::borrow::Cow;

use izar_admin_types::audit::differences::{self, AuditedFieldChange};
use izar_admin_types::audit::{ChangeTarget, ChangeTargetKind};
use izar_admin_types::history::{ServingChange, ServingChangeTargetKind};
use izar_state::audit::acts::AdminCallAuditRecord;
use izar_state::audit::{AuditEvent, AuditRecord};
use percent_encoding::percent_decode_str;

/// What an act was about. Its path names that, or else the description of it before or after.
pub fn target_of(act: &AdminCallAuditRecord) -> Option<ChangeTarget> {
    use ChangeTargetKind as Kind;
    let id = string_field(act, "id");
    let model = string_field(act, "name");
    let (kind, name) = match path_segments(act)[..] {
        ["tenants", name, ..] => (Kind::Tenant, name),
        ["projects" | "filters" | "guards", name, ..] | ["providers", _, "projects", name] => {
            (Kind::Project, name)
        }
        ["keys", name, ..] if name.starts_with("key-") => (Kind::Key, name),
        ["keys", ..] => (Kind::Key, id?),
        // The path may have a revision.
        ["models", name] => (Kind::Model, model.unwrap_or(name)),
        ["deployments", name, ..] => (Kind::Deployment, name),
        ["deployments" | "download"] if id.is_some() => (Kind::Deployment, id?),
        ["models" | "prune" | "download"] => (Kind::Model, model?),
        ["routes" | "aliases", name, ..] => (Kind::Route, name),
        ["agents", name, ..] => (Kind::Agent, name),
        ["controllers", name, ..] => (Kind::Controller, name),
        ["audit", "holds", name] => (Kind::Hold, name),
        _ => return None,
    };
    let name = percent_decode(name).into_owned();
    Some(ChangeTarget { kind, name })
}

/// The project whose settings, keys or data an act was about.
pub fn project_of(act: &AdminCallAuditRecord) -> Option<String> {
    match target_of(act) {
        Some(target) if target.kind == ChangeTargetKind::Project => Some(target.name),
        _ if path_segments(act).first() == Some(&"keys") => {
            string_field(act, "project").map(str::to_owned)
        }
        _ => None,
    }
}

/// Extracts the change of a deployment or a route from a record. Roles other than `audit` see no other acts.
pub(crate) fn from_record(record: AuditRecord) -> Option<ServingChange> {
    let (kind, name, actor, differences) = match record.what {
        AuditEvent::Administered { act } if act.refused.is_none() => {
            let ChangeTarget { kind, name } = target_of(&act)?;
            let kind = match kind {
                ChangeTargetKind::Deployment => ServingChangeTargetKind::Deployment,
                ChangeTargetKind::Route => ServingChangeTargetKind::Route,
                _ => return None,
            };
            let actor = Some(act.call.actor.clone());
            (kind, name, actor, differences::of_act(&act))
        }
        AuditEvent::Scaled {
            deployment,
            from,
            to,
            ..
        } => {
            let replicas = AuditedFieldChange {
                field: "replicas".to_owned(),
                before: Some(from.to_string()),
                after: Some(to.to_string()),
            };
            (
                ServingChangeTargetKind::Deployment,
                deployment.into(),
                None,
                vec![replicas],
            )
        }
        _ => return None,
    };
    (!differences.is_empty()).then(|| ServingChange {
        at_ms: record.at.ms(),
        site: record.site,
        kind,
        name,
        actor,
        differences,
    })
}

/// The segments of an act's request path after `/v1`.
fn path_segments(act: &AdminCallAuditRecord) -> Vec<&str> {
    let call = act.call.request.split('?').next().unwrap_or_default();
    call.split('/').skip(2).collect()
}

fn percent_decode(part: &str) -> Cow<'_, str> {
    percent_decode_str(part).decode_utf8_lossy()
}

fn string_field<'a>(act: &'a AdminCallAuditRecord, name: &str) -> Option<&'a str> {
    act.after[name].as_str().or(act.before[name].as_str())
}
