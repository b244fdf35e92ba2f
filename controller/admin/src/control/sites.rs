//! `/v1/sites`: the link to the other site, its loss, drills, and the copy of its audit trail.

use std::sync::Weak;

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types as view;
use izar_admin_types::sites::{Comparison, LONGEST_DRILL_S, Overview, Page};
use izar_cluster::sites::protocol::Question;
use izar_common::id::SiteId;
use izar_consensus::store::Reader;
use izar_state::audit::{self, Event};
use izar_state::command::{Command, Rejection};
use izar_state::sites::{Fault, Life, Order, Refusal, Replication};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::Error;
use super::listings::{Asked, query};
use super::orders::{JsonBody, in_range, read};
use super::{Control, Shared};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct PageQuery {
    from: u64,
    stale: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.sites.StartDrill")]
pub(super) struct StartDrill {
    fault: Fault,
    seconds: u32,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct Lost {
    lost: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct Adopted {
    site: String,
    life: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct Drilled {
    site: String,
}

pub(super) async fn overview(Extract(control): Shared) -> Json<Overview> {
    let (sites, state) = (&control.parts.sites, control.parts.raft.state());
    let statuses = sites.inquire::<view::Status>(Question::Status).await;
    Json(Overview {
        site: state.read(|state| state.site().clone()),
        partner: sites.report(),
        partner_status: statuses
            .into_iter()
            .map(|(_, status)| status)
            .max_by_key(|status| status.applied),
    })
}

pub(super) async fn compare(Extract(control): Shared) -> Result<Json<Comparison>, Error> {
    control.partner()?;
    Ok(Json(control.parts.sites.compare().await?))
}

pub(super) async fn declare_lost(
    Extract(control): Shared,
    Path(name): Path<String>,
) -> Result<Json<Lost>, Error> {
    let site = control.partner()?;
    if name != site.as_str() {
        return Err(Error::Invalid(format!(
            "`{name}` is not the other site, which is {site}"
        )));
    }
    if control.parts.sites.is_partner_alive() {
        return Err(Error::Conflict(format!(
            "site {site} is not lost: one of its controllers answers. Switch all of them off first"
        )));
    }
    control
        .order(Command::Sites(Order::DeclareLost(site.clone())))
        .await?;
    log::warn!(site:%; "the other site was declared lost");
    Ok(Json(Lost { lost: site.into() }))
}

/// Accepts a life of the other site that waits for an operator, in place of the current one.
pub(super) async fn adopt(
    Extract(control): Shared,
    Path(digits): Path<String>,
) -> Result<Json<Adopted>, Error> {
    const WHERE: &str = "izar sites lists the lives that wait to be adopted";
    let site = control.partner()?;
    let life = u64::from_str_radix(&digits, 16)
        .map(Life)
        .map_err(|_| Error::Invalid(format!("a life has 16 hexadecimal digits; {WHERE}")))?;
    let order = control.parts.sites.adoption(life).await?.ok_or_else(|| {
        Error::Conflict(format!(
            "life {life} of site {site} does not answer, or has no quorum; {WHERE}"
        ))
    })?;
    control.order(Command::Sites(order)).await?;
    log::warn!(site:%, life:%; "an operator adopted a life of the other site");
    Ok(Json(Adopted {
        site: site.into(),
        life: life.to_string(),
    }))
}

/// Answers when the fault begins.
pub(super) async fn drill(
    Extract(control): Shared,
    body: JsonBody<StartDrill>,
) -> Result<Json<Drilled>, Error> {
    let (site, StartDrill { fault, seconds }) = (control.partner()?, read(body).await?);
    in_range("seconds", seconds, 1, LONGEST_DRILL_S as u32)?;
    control.parts.sites.drill(fault, seconds.into()).await?;
    control
        .note_local("serving", &format!("drill at site {site}"))
        .await;
    Ok(Json(Drilled { site: site.into() }))
}

pub(super) async fn audit(
    Extract(control): Shared,
    asked: Asked<PageQuery>,
) -> Result<Json<Page>, Error> {
    let PageQuery { from, stale } = query(asked)?;
    let disk = control.trail(stale).await?;
    super::audit::blocking(move || page(&disk, from))
        .await
        .map(Json)
}

/// Answers a question from the other site.
pub(super) fn inform(control: &Weak<Control>, question: Question) -> Value {
    control
        .upgrade()
        .map_or(Value::Null, |control| match question {
            Question::Status => json!(control.status()),
            Question::Erasures => json!(control.erasure_progress()),
            Question::MasterKey => json!(control.parts.rotation.site()),
            Question::Explain(turn) => json!(control.parts.turns.explain(turn)),
        })
}

impl Control {
    /// The name of the other site.
    pub(super) fn partner(&self) -> Result<SiteId, Rejection> {
        let site = self
            .parts
            .raft
            .state()
            .read(|state| Some(state.partner()?.site.clone()));
        Ok(site.ok_or(Refusal::NoPartner)?)
    }

    /// Refuses to promise replication without a second site.
    pub(super) fn check_replicated(&self, wanted: Option<Replication>) -> Result<(), Error> {
        if wanted > Some(Replication::Async) {
            self.partner()
                .map_err(|error| Error::Invalid(format!("replicated: {error}")))?;
        }
        Ok(())
    }

    pub(super) fn check_site(&self, site: &SiteId) -> Result<(), Error> {
        let own = self.parts.raft.state().read(|state| state.site().clone());
        let known: Vec<String> = [own]
            .into_iter()
            .chain(self.partner())
            .map(String::from)
            .collect();
        if known.contains(&site.to_string()) {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "sites: there is no site {site}; use {}",
            known.join(" or ")
        )))
    }
}

fn page(disk: &Reader, from: u64) -> anyhow::Result<Page> {
    let (trail, mut page) = (disk.trail()?, Page::default());
    let mut segments = trail
        .segments
        .iter()
        .filter(|segment| segment.number() >= from);
    let bytes = segments
        .next()
        .map(|segment| segment.read())
        .transpose()?
        .unwrap_or_default();
    page.next = segments.next().map(|segment| segment.number());

    for frame in audit::frames(&bytes) {
        let frame = frame?;
        if frame.is_envelope()
            && let Event::Envelope { life, frames } = frame.record()?.what
        {
            for copy in audit::frames(&frames) {
                page.push(Some(life.to_string()), copy?)?;
            }
        } else {
            page.push(None, frame)?;
        }
    }
    Ok(page)
}
