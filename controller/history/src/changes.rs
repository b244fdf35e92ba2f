//! Says what an administrator's act was about: a deployment, a route or a project. Pure.

use std::borrow::Cow;

use izar_admin_types::audit::differences::{self, AuditedFieldChange};
use izar_admin_types::history::{ServingChange, ServingChangeTargetKind};
use izar_state::audit::acts::AdminCallAuditRecord;
use izar_state::audit::{AuditEvent, AuditRecord};
use percent_encoding::percent_decode_str;

/// The project whose settings, keys or data an act was about.
pub fn project_of(act: &AdminCallAuditRecord) -> Option<String> {
    match path_segments(act)[..] {
        ["projects" | "filters" | "guards", name, ..] | ["providers", _, "projects", name] => {
            Some(percent_decode(name).into_owned())
        }
        ["keys", ..] => string_field(act, "project").map(str::to_owned),
        _ => None,
    }
}

/// Extracts the change of a deployment or a route from a record. Roles other than `audit` see no other acts.
pub(crate) fn from_record(record: AuditRecord) -> Option<ServingChange> {
    let (kind, name, actor, differences) = match record.what {
        AuditEvent::Administered { act } if act.refused.is_none() => {
            let (kind, name) = match path_segments(&act)[..] {
                ["deployments", name, ..] => {
                    (ServingChangeTargetKind::Deployment, percent_decode(name))
                }
                ["deployments"] => (
                    ServingChangeTargetKind::Deployment,
                    string_field(&act, "id").unwrap_or("").into(),
                ),
                ["routes" | "aliases", name, ..] => {
                    (ServingChangeTargetKind::Route, percent_decode(name))
                }
                _ => return None,
            };
            let actor = Some(act.call.actor.clone());
            (kind, name.into_owned(), actor, differences::of_act(&act))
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
