//! `/v1/sites`: the link to the other site, its lives, drills, and the copy of its audit trail.

use std::sync::Weak;

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::ControllerStatus;
use izar_admin_types::sites::{
    MAX_DRILL_DURATION_S, SiteAuditSegmentPage, SiteDigestComparison, SitesOverview,
};
use izar_cluster::audit::missing::MissingRecordFinder;
use izar_cluster::sites::protocol::PartnerStatusQuery;
use izar_common::id::SiteId;
use izar_consensus::store::StoreReader;
use izar_state::audit;
use izar_state::command::{Command, CommandRejection};
use izar_state::sites::{CrossSiteRejection, DrillFault, PartnerReplicationMode, SiteLife};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::Error;
use super::listings::{QueryParams, parse_query};
use super::proposals::{UnreadJsonBody, check_range, read_json};
use super::{ControlApi, ControlApiState};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(super) struct AuditSegmentQuery {
    from: u64,
    stale: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct StartDrill {
    fault: DrillFault,
    seconds: u32,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct AdoptPartnerSiteLifeResponse {
    site: String,
    life: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct StartDrillResponse {
    site: String,
}

pub(super) async fn overview(State(control): ControlApiState) -> Json<SitesOverview> {
    let partner_link = &control.deps.partner_link;
    let state = control.deps.raft.state();
    let (statuses, alone) = tokio::join!(
        partner_link.query_all::<ControllerStatus>(PartnerStatusQuery::Status),
        control.check_survival()
    );
    Json(SitesOverview {
        site: state.read(|state| state.site().clone()),
        partner: partner_link.report(),
        standing: partner_link.standing_report(),
        partner_status: statuses
            .into_iter()
            .map(|(_, status)| status)
            .max_by_key(|status| status.applied),
        alone,
        accepted_lacks: state.read(|state| state.accepted_lacks().map(str::to_owned).collect()),
    })
}

pub(super) async fn compare(
    State(control): ControlApiState,
) -> Result<Json<SiteDigestComparison>, Error> {
    control.partner_site()?;
    Ok(Json(control.deps.partner_link.compare_digests().await?))
}

/// Adopts a life of the other site that waits for an operator, in place of the current one.
pub(super) async fn adopt(
    State(control): ControlApiState,
    Path(digits): Path<String>,
) -> Result<Json<AdoptPartnerSiteLifeResponse>, Error> {
    const LIST_SITE_LIVES_HINT: &str = "izar sites lists the lives that wait to be adopted";
    let site = control.partner_site()?;
    let life = u64::from_str_radix(&digits, 16)
        .map(SiteLife)
        .map_err(|_| {
            Error::Invalid(format!(
                "a life has 16 hexadecimal digits; {LIST_SITE_LIVES_HINT}"
            ))
        })?;
    let request = control.deps.partner_link.prepare_adoption(life).await?.ok_or_else(|| {
        Error::Conflict(format!(
            "life {life} of site {site} does not answer, or has no quorum; {LIST_SITE_LIVES_HINT}"
        ))
    })?;
    control.propose(Command::Sites(request)).await?;
    log::warn!(site:%, life:%; "an operator adopted a life of the other site");
    Ok(Json(AdoptPartnerSiteLifeResponse {
        site: site.into(),
        life: life.to_string(),
    }))
}

/// Responds when the fault begins.
pub(super) async fn start_drill(
    State(control): ControlApiState,
    body: UnreadJsonBody<StartDrill>,
) -> Result<Json<StartDrillResponse>, Error> {
    let site = control.partner_site()?;
    let StartDrill { fault, seconds } = read_json(body).await?;
    check_range("seconds", seconds, 1, MAX_DRILL_DURATION_S as u32)?;
    control
        .deps
        .partner_link
        .request_drill(fault, seconds.into())
        .await?;
    control
        .try_record_local_act("serving", &format!("drill at site {site}"))
        .await;
    Ok(Json(StartDrillResponse { site: site.into() }))
}

pub(super) async fn audit_segment(
    State(control): ControlApiState,
    query: QueryParams<AuditSegmentQuery>,
) -> Result<Json<SiteAuditSegmentPage>, Error> {
    let AuditSegmentQuery { from, stale } = parse_query(query)?;
    let store_reader = control.audit_reader(stale).await?;
    super::audit::read_blocking(move || read_segment_page(&store_reader, from))
        .await
        .map(Json)
}

/// Responds to a status query from the other site.
pub(super) fn handle_partner_query(control: &Weak<ControlApi>, query: PartnerStatusQuery) -> Value {
    control
        .upgrade()
        .map_or(Value::Null, |control| match query {
            PartnerStatusQuery::Status => json!(control.status()),
            PartnerStatusQuery::Erasures => json!(control.erasure_progress()),
            PartnerStatusQuery::MasterKey => json!(control.deps.rotation.site_key_holders()),
            PartnerStatusQuery::Explain(turn) => json!(control.deps.turns.explain(turn)),
        })
}

impl ControlApi {
    /// The name of the other site.
    pub(super) fn partner_site(&self) -> Result<SiteId, CommandRejection> {
        let site = self
            .deps
            .raft
            .state()
            .read(|state| Some(state.partner()?.site.clone()));
        Ok(site.ok_or(CrossSiteRejection::NoPartner)?)
    }

    /// Refuses to promise replication without a second site.
    pub(super) fn check_replication_mode(
        &self,
        mode: Option<PartnerReplicationMode>,
    ) -> Result<(), Error> {
        if mode > Some(PartnerReplicationMode::Async) {
            self.partner_site()
                .map_err(|error| Error::Invalid(format!("replicated: {error}")))?;
        }
        Ok(())
    }

    pub(super) fn check_site(&self, site: &SiteId) -> Result<(), Error> {
        let local_site = self.deps.raft.state().read(|state| state.site().clone());
        let known: Vec<String> = [local_site]
            .into_iter()
            .chain(self.partner_site())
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

fn read_segment_page(
    store_reader: &StoreReader,
    from: u64,
) -> anyhow::Result<SiteAuditSegmentPage> {
    let (trail, rows) = store_reader.audit_trail_and_rows()?;
    let state = rows.load_outline()?;
    let omitted = state.trail_extents().into_iter().filter_map(|extent| {
        let ranges = state.omitted_records(extent.life);
        (!ranges.is_empty()).then(|| (extent.life.to_string(), ranges.to_vec()))
    });
    let mut page = SiteAuditSegmentPage {
        omitted: omitted.collect(),
        missing: MissingRecordFinder::default().finish(&state),
        ..SiteAuditSegmentPage::default()
    };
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

    audit::for_each_record(&bytes, |life, frame| {
        page.push(life.map(|life| life.to_string()), frame)
    })?;
    Ok(page)
}
