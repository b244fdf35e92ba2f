//! The fields of a record that searches filter by. Parsing only these is several times faster than parsing the whole
//! record.

use std::borrow::Cow;

use izar_common::clock::Hlc;
use izar_common::id::TurnId;
use izar_history::changes::project_of;
use izar_state::audit::{AuditEvent, AuditRecordFrame, Error};
use izar_state::erasures::ErasureTarget;
use serde::Deserialize;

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
    project: &'a str,
    key: &'a str,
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
        let (request, project, key) = match what.opening {
            Some(PartlyParsedTurnOpening { turn, project, key }) => {
                (Some(turn), Some(project), Some(key))
            }
            None => (what.turn, project, what.key),
        };
        let project = match what.event {
            "administered" | "filter_set" => changed_project(frame)?.map(Cow::Owned),
            _ => project.map(Cow::Borrowed),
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
        Ok(Self {
            site,
            ms: at.ms(),
            event: what.event,
            request,
            project,
            key,
            actor,
            status: what.status,
        })
    }
}

/// The project that an act or a word list has changed. These records are rare, so they are parsed whole.
fn changed_project(frame: &AuditRecordFrame<'_>) -> Result<Option<String>, Error> {
    Ok(match frame.record()?.what {
        AuditEvent::Administered { act } => project_of(&act),
        AuditEvent::FilterSet { filter } => Some(filter.project.into()),
        _ => None,
    })
}
