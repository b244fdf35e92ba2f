//! `/v1/sites`: this site's planned stop, and the loss and retirement of the other one.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, State};
use izar_admin_types::site_standing::{
    DEFAULT_LEAVE_GRACE_S, DeclareSiteLostResponse, MAX_LEAVE_GRACE_S, RecoveryPoint,
    RetireSiteResponse, SiteLeaveStatus,
};
use izar_cluster::sites::leave::SiteLeaveRefusal;
use izar_cluster::sites::standing::SiteAbsenceRefusal;
use izar_common::id::SiteId;
use izar_state::command::Command;
use izar_state::partner::leaves::SiteAdmission;
use izar_state::sites::PartnerSiteCommand;
use izar_state::sites::leave::SiteLeaveStep;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::proposals::{check_range, parse_json};
use super::{ControlApi, ControlApiState};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SiteLeaveRequest {
    /// How long new requests are still answered after `/readyz` has begun to fail, in seconds; 5 by default.
    grace_s: Option<u32>,
}

/// Begins a leave, and responds when the other site has heard of it. One that is under way only takes a new `grace_s`.
pub(super) async fn leave(
    State(control): ControlApiState,
    body: Bytes,
) -> Result<Json<SiteLeaveStatus>, Error> {
    let request: SiteLeaveRequest = if body.is_empty() {
        SiteLeaveRequest::default()
    } else {
        parse_json(&body)?
    };
    let grace_s = request.grace_s.unwrap_or(DEFAULT_LEAVE_GRACE_S);
    check_range("grace_s", grace_s, 0, MAX_LEAVE_GRACE_S)?;

    let link = &control.deps.partner_link;
    if let Some(begin) = link.prepare_leave(grace_s).await? {
        control.check_partner_could_carry_on().await?;
        control.propose(Command::Sites(begin)).await?;
        link.confirm_leave().await?;
        log::info!("this site is leaving for a planned stop");
    } else if request.grace_s.is_some()
        && let Some(change) = link.prepare_grace_change(grace_s)
    {
        control.propose(Command::Sites(change)).await?;
    }
    Ok(Json(link.leave_status()))
}

pub(super) async fn show_leave(
    State(control): ControlApiState,
) -> Result<Json<SiteLeaveStatus>, Error> {
    control.deps.raft.read_index().await?;
    Ok(Json(control.deps.partner_link.leave_status()))
}

pub(super) async fn cancel_leave(
    State(control): ControlApiState,
) -> Result<Json<SiteLeaveStatus>, Error> {
    let state = control.deps.raft.state();
    if state.read(|state| state.site_admission() == SiteAdmission::Retired) {
        return Err(Error::Conflict(
            "this site has been retired, and cannot serve again".into(),
        ));
    }
    let cancel = PartnerSiteCommand::Leave(SiteLeaveStep::Return);
    control.propose(Command::Sites(cancel)).await?;
    Ok(Json(control.deps.partner_link.leave_status()))
}

pub(super) async fn declare_lost(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<DeclareSiteLostResponse>, Error> {
    let site = parse_site(&name)?;
    if let Some(declare) = control.deps.partner_link.prepare_loss(&site).await? {
        control.propose(Command::Sites(declare)).await?;
        log::warn!(site:%; "the other site was declared lost");
    }
    Ok(Json(DeclareSiteLostResponse {
        recovery_point: control.recovery_point_of(&site),
        lost: site.into(),
    }))
}

pub(super) async fn retire(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<RetireSiteResponse>, Error> {
    let site = parse_site(&name)?;
    let retire = control.deps.partner_link.prepare_retirement(&site).await?;
    control.propose(Command::Sites(retire)).await?;
    log::warn!(site:%; "the other site was retired");
    Ok(Json(RetireSiteResponse {
        recovery_point: control.recovery_point_of(&site),
        retired: site,
    }))
}

impl ControlApi {
    fn recovery_point_of(&self, site: &SiteId) -> RecoveryPoint {
        let state = self.deps.raft.state();
        state.read(|state| state.recovery_point_of(site))
    }
}

fn parse_site(name: &str) -> Result<SiteId, Error> {
    SiteId::new(name).map_err(|error| Error::Invalid(format!("site: {error}")))
}

impl From<SiteLeaveRefusal> for Error {
    fn from(refusal: SiteLeaveRefusal) -> Self {
        Self::Conflict(refusal.to_string())
    }
}

impl From<SiteAbsenceRefusal> for Error {
    fn from(refusal: SiteAbsenceRefusal) -> Self {
        match refusal {
            SiteAbsenceRefusal::OtherSite { .. } => Self::Invalid(refusal.to_string()),
            _ => Self::Conflict(refusal.to_string()),
        }
    }
}
