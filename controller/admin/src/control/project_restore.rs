//! `/v1/projects/{name}/restore`: lists the deleted items that an uploaded backup has of a project, and copies them back.
//!
//! `izar_backup::project` decides what comes back. Nothing is stored until all of it is known to be readable and to
//! fit. A restore keeps no progress: if it is interrupted, the next one finds what is there.

mod copier;
mod trail;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::{Extension, Json};
use futures_util::StreamExt;
use izar_admin_types::access::AdminIdentity;
use izar_admin_types::project_restore::{ItemRestoreOutcome, ItemSelection, ProjectRestoreReport};
use izar_backup::project::contents::DeletedContents;
use izar_backup::project::plan::{RestorePlan, RestorePlanInput};
use izar_backup::project::running_site::RunningSite;
use izar_backup::project::upload;
use izar_common::blob::Sha256Hasher;
use izar_common::clock::wall_ms;
use izar_common::id::{ClusterId, Hash};
use izar_common::tasks::spawn_blocking;
use izar_consensus::chunk_pipe::BlockingChannelReader;
use izar_state::access::tenants::Project;
use izar_state::command::{AdminCallEffect, CommandRejection};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::error::Error;
use super::listings::{QueryParams, parse_query};
use super::roles::AdminRole;
use super::{ControlApi, ControlApiState};
use copier::ItemCopier;

/// The longest wait for the next chunk of the backup.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The most items in a report, which must fit into a response.
const MAX_LISTED_ITEMS: usize = 100_000;

/// What the header of a backup says.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BackupOriginQuery {
    cluster: ClusterId,
    /// The fingerprint of its master key.
    master_key: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ProjectRestoreQuery {
    /// Without it, the items are only listed.
    #[serde(default)]
    confirm: bool,
    /// The `listing` of the report that was confirmed.
    listing: Option<Hash>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct ProjectRestoreCheck {
    tenant: String,
}

/// `GET`: refuses what can be refused before a backup is sent.
pub(super) async fn check(
    State(control): ControlApiState,
    Extension(caller): Extension<AdminIdentity>,
    Path(name): Path<String>,
    query: QueryParams<BackupOriginQuery>,
) -> Result<Json<ProjectRestoreCheck>, Error> {
    let project = find_project(&control, &caller, name).await?;
    let origin = parse_query(query)?;
    check_cluster(&control.deps.cluster, &origin.cluster).map_err(unusable_backup)?;
    if !control.deps.master_key.accepts(&origin.master_key) {
        return Err(Error::Invalid(format!(
            "the backup is sealed with another master key ({:.64}), so it is of another cluster, or from before the key was replaced; in that case, give this controller the old key as secrets.previous_master_key",
            origin.master_key
        )));
    }
    Ok(Json(ProjectRestoreCheck {
        tenant: project.tenant.to_string(),
    }))
}

/// `PUT`.
pub(super) async fn restore(
    State(control): ControlApiState,
    Extension(caller): Extension<AdminIdentity>,
    Path(name): Path<String>,
    query: QueryParams<ProjectRestoreQuery>,
    body: Body,
) -> Result<Json<ProjectRestoreReport>, Error> {
    let query = parse_query(query)?;
    let _permit = control.project_restore_slot.acquire().await;
    let project = find_project(&control, &caller, name).await?;
    let state = control.deps.raft.state();
    let site = Arc::new(state.read(RunningSite::of));
    let (selection, contents) = receive(&control, &project, site.clone(), body).await?;
    let contents = Arc::new(contents);
    let backup = contents.header.file_name();
    trail::record_listing(&control, &backup).await?;

    let copier = ItemCopier::new(&control, &project, &site.state, contents.clone());
    let mut plan = make_plan(&control, &copier, &project, site, selection).await?;
    let is_whole = copier.mark_lacks(&mut plan).await?;
    let listed = plan.units.iter().filter(|unit| unit.is_listed);
    let mut report = ProjectRestoreReport {
        backup,
        taken_ms: contents.header.taken_ms,
        items: listed.map(|unit| unit.entry.clone()).collect(),
        listing: fingerprint(&plan),
    };
    if !query.confirm || !is_whole || plan.copies().next().is_none() {
        return Ok(Json(report));
    }

    if query.listing.is_some_and(|listed| listed != report.listing) {
        return Err(Error::Conflict(
            "the project's items have changed since they were listed, so nothing was restored; run the command again".into(),
        ));
    }
    copier.check_storage(&plan)?;
    trail::record_start(&control, &report).await?;
    copier.store(&plan).await?;
    trail::record_end(&control, &report.backup).await?;
    for item in &mut report.items {
        if item.outcome == ItemRestoreOutcome::Restorable {
            item.outcome = ItemRestoreOutcome::Restored;
        }
    }
    Ok(Json(report))
}

/// Also checks the caller's second role, which is needed even without the separation of duties.
async fn find_project(
    control: &ControlApi,
    caller: &AdminIdentity,
    name: String,
) -> Result<Project, Error> {
    if !caller.roles.contains(&AdminRole::Audit) {
        let reason = format!(
            "restoring deleted items needs the audit role too, which {} does not have",
            caller.name
        );
        let refusal = AdminCallEffect::Refused(reason.clone());
        control.try_record_act(refusal).await;
        return Err(Error::MissingRole(reason));
    }
    let config = control.linearizable_config().await?;
    let state = control.deps.raft.state();
    // Only the audit trail has the withdrawals since the backup.
    if state.read(|state| state.is_catching_up() || state.is_receiving_earlier_records()) {
        return Err(Error::Conflict(
            "this site still lacks the other site's items, erasures or audit records; wait until `izar sites` shows that it has caught up".into(),
        ));
    }
    let Some(project) = config.projects.get(name.as_str()) else {
        return Err(CommandRejection::UnknownProject(name).into());
    };
    if config.is_project_removed(&project.id) {
        return Err(Error::Conflict(format!(
            "project {name} was removed; bring it back first with: izar projects set {name} --tenant {}",
            project.tenant
        )));
    }
    Ok(project.clone())
}

async fn receive(
    control: &ControlApi,
    project: &Project,
    site: Arc<RunningSite>,
    body: Body,
) -> Result<(ItemSelection, DeletedContents), Error> {
    let (chunks, input) = BlockingChannelReader::channel();
    let receiving = async move {
        let mut body = body.into_data_stream();
        while let Ok(Some(Ok(chunk))) = tokio::time::timeout(UPLOAD_IDLE_TIMEOUT, body.next()).await
        {
            // After an error, the rest is still read, so that the client gets to see the error.
            let _ = chunks.send(chunk).await;
        }
    };
    let key = control.deps.master_key.clone();
    let cluster = control.deps.cluster.clone();
    let folder = control.deps.data_dir.clone();
    let project = project.clone();
    let reading = spawn_blocking(move || {
        upload::read(input, &key, |chain| {
            check_cluster(&cluster, &chain.newest.header.cluster)?;
            DeletedContents::read(chain, &site, &project.tenant, &project.id, &folder)
        })
    });
    let ((), read) = tokio::join!(receiving, reading);
    read.map_err(anyhow::Error::from)
        .flatten()
        .map_err(unusable_backup)
}

async fn make_plan(
    control: &ControlApi,
    copier: &ItemCopier<'_>,
    project: &Project,
    site: Arc<RunningSite>,
    selection: ItemSelection,
) -> Result<RestorePlan, Error> {
    let contents = copier.contents.clone();
    let labels = copier.read_labels().await?;
    let trail = trail::read_facts(control, &project.id, contents.header.taken_ms).await?;
    let project = project.id.clone();
    let planning = spawn_blocking(move || {
        let input = RestorePlanInput {
            site: &site,
            project: &project,
            contents: &contents,
            labels: &labels,
            trail: &trail,
            now_ms: wall_ms(),
        };
        RestorePlan::new(&input, &selection)
    });
    let plan = planning.await.map_err(anyhow::Error::from).flatten();
    let plan = plan.map_err(|error| Error::Invalid(format!("{error:#}")))?;
    if plan.units.iter().filter(|unit| unit.is_listed).count() > MAX_LISTED_ITEMS {
        return Err(Error::Invalid(format!(
            "the backup has more than {MAX_LISTED_ITEMS} deleted items; choose some with --only"
        )));
    }
    Ok(plan)
}

fn check_cluster(own: &ClusterId, backup: &ClusterId) -> anyhow::Result<()> {
    anyhow::ensure!(
        backup == own,
        "it is a backup of another cluster, {backup}; this one is {own}"
    );
    Ok(())
}

fn unusable_backup(error: anyhow::Error) -> Error {
    Error::Invalid(format!("cannot restore from this backup: {error:#}"))
}

fn fingerprint(plan: &RestorePlan) -> Hash {
    let mut hasher = Sha256Hasher::default();
    for copy in plan.copies() {
        hasher.update(&copy.item.id.0.0.to_be_bytes());
    }
    hasher.finish()
}
