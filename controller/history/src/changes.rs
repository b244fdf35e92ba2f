//! Says what an administrator's act was about: a deployment, a route or a project. Pure.

use std::borrow::Cow;

use izar_admin_types::audit::differences::{self, Difference};
use izar_admin_types::history::{ChangeKind, ServingChange};
use izar_state::audit::acts::Act;
use izar_state::audit::{Event, Record};
use percent_encoding::percent_decode_str;

/// The project whose settings, keys or data an act was about.
pub fn project_of(act: &Act) -> Option<String> {
    match path(act)[..] {
        ["projects" | "filters" | "guards", name, ..] | ["providers", _, "projects", name] => {
            Some(decoded(name).into_owned())
        }
        ["keys", ..] => field(act, "project").map(str::to_owned),
        _ => None,
    }
}

/// The change of a deployment or a route in a record. Roles other than `audit` see no other acts.
pub(crate) fn of(record: Record) -> Option<ServingChange> {
    let (kind, name, actor, differences) = match record.what {
        Event::Administered { act } if act.refused.is_none() => {
            let (kind, name) = match path(&act)[..] {
                ["deployments", name, ..] => (ChangeKind::Deployment, decoded(name)),
                ["deployments"] => (
                    ChangeKind::Deployment,
                    field(&act, "id").unwrap_or("").into(),
                ),
                ["routes" | "aliases", name, ..] => (ChangeKind::Route, decoded(name)),
                _ => return None,
            };
            let actor = Some(act.call.actor.clone());
            (kind, name.into_owned(), actor, differences::of(&act))
        }
        Event::Scaled {
            deployment,
            from,
            to,
            ..
        } => {
            let replicas = Difference {
                field: "replicas".to_owned(),
                before: Some(from.to_string()),
                after: Some(to.to_string()),
            };
            (
                ChangeKind::Deployment,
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

/// The parts of its path after `/v1`.
fn path(act: &Act) -> Vec<&str> {
    let call = act.call.request.split('?').next().unwrap_or_default();
    call.split('/').skip(2).collect()
}

fn decoded(part: &str) -> Cow<'_, str> {
    percent_decode_str(part).decode_utf8_lossy()
}

fn field<'a>(act: &'a Act, name: &str) -> Option<&'a str> {
    act.after[name].as_str().or(act.before[name].as_str())
}
