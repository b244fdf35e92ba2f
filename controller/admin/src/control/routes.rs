//! Every route of the admin API, by the role that it needs.
//!
//! The router, `/openapi.json` and the reference of admin routes are all made from these tables.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{Method, Uri};
use axum::middleware::from_fn_with_state;
use izar_state::access::policy::Policy;

use super::error::Error;
use super::roles::{self, AdminRole};
use super::{
    ControlApi, ControlApiState, acts, agents, alerts, audit, backup, backup_history, cache, clock,
    controllers, deploy, disks, document_reader, download, drain, explain, filters, gpus, guards,
    keys, knowledge, leaks, level, listings, logs, model_routes, models, objects, options,
    overview, project_restore, providers, pulls, redeploy, removals, revocations, separation,
    site_standing, sites, sizing, storage, survival, tenants, traffic, usage, users,
};
use route::{AdminHttpRoute, delete, get, post, put};

pub use openapi::openapi_document;

mod openapi;
mod route;

/// The routes. Requests must already carry their [`access::AdminIdentity`].
pub fn build_router(control: &Arc<ControlApi>) -> Router {
    let mut merged = router_for(routes_without_role());
    for (role, routes) in routes_by_role() {
        let authorization = from_fn_with_state((control.clone(), role), roles::authorize);
        merged = merged.merge(router_for(routes).route_layer(authorization));
    }
    merged
        .fallback(unknown_route)
        .method_not_allowed_fallback(unknown_route)
        .with_state(control.clone())
}

fn router_for(routes: Vec<AdminHttpRoute>) -> Router<Arc<ControlApi>> {
    routes.into_iter().fold(Router::new(), |router, route| {
        router.route(route.path, route.handler)
    })
}

/// The routes for callers who may have no role.
fn routes_without_role() -> Vec<AdminHttpRoute> {
    vec![get(
        "/v1/whoami",
        roles::whoami,
        "Shows the caller's roles, if any",
    )]
}

/// The other routes, by the role that they need. `None` means any role.
fn routes_by_role() -> [(Option<AdminRole>, Vec<AdminHttpRoute>); 4] {
    [
        (None, any_role_routes()),
        (Some(AdminRole::System), system_routes()),
        (Some(AdminRole::Security), security_routes()),
        (Some(AdminRole::Audit), audit_routes()),
    ]
}

#[rustfmt::skip]
fn any_role_routes() -> Vec<AdminHttpRoute> {
    vec![
        get("/v1/status", listings::status, "Shows this controller's state"),
        get("/v1/level", level::show, "Shows the feature level"),
        get("/v1/clock", clock::show, "Shows the date by which data expires"),
        get("/v1/overview", overview::overview, "Shows the whole site"),
        get("/v1/alerts", alerts::list, "Lists alerts and silences"),
        get("/v1/alerts/rules", alerts::rules, "Lists the enabled rules"),
        get("/v1/audit/key", audit::public_key, "Returns the public key of exports and proofs"),
        get("/v1/audit/holds", audit::list_holds, "Lists legal holds"),
        get("/v1/keys", listings::keys, "Lists keys"),
        post("/v1/keys/identify", leaks::identify, "Finds a key by its secret"),
        get("/v1/reader", document_reader::show, "Shows how the document reader is confined"),
        get("/v1/knowledge", knowledge::list, "Lists the knowledge bases and adapters with the models that they need"),
        get("/v1/separation", separation::show, "Shows the separation of duties"),
        get("/v1/revocations", listings::revocations, "Lists revoked certificates"),
        get("/v1/models", listings::models, "Lists models"),
        get("/v1/models/{name}/plan", sizing::plan, "Calculates where a model fits"),
        get("/v1/hardware", sizing::hardware, "Lists the agents' hardware"),
        get("/v1/download", download::show, "Shows the latest download"),
        get("/v1/import", models::progress, "Shows the latest import's progress"),
        get("/v1/deployments", listings::deployments, "Lists deployments"),
        get("/v1/routes", model_routes::list, "Lists routes and aliases, with their traffic"),
        get("/v1/providers", providers::list, "Lists hosted providers, and the projects that may reach them"),
        get("/v1/agents", listings::agents, "Lists agents and workers"),
        get("/v1/tenants", listings::tenants, "Lists tenants"),
        get("/v1/projects", listings::projects, "Lists projects"),
        get("/v1/filters", filters::list, "Lists the projects with word lists"),
        get("/v1/guards", guards::list, "Lists the guard services, and the projects that use them"),
        get("/v1/requests", listings::requests, "Lists running requests"),
        get("/v1/turns", traffic::turns, "Lists recorded requests"),
        get("/v1/history", traffic::history, "Shows the last week's traffic by model and project"),
        get("/v1/changes", traffic::changes, "Lists the last week's changes of deployments and routes"),
        get("/v1/controllers", controllers::list, "Lists the controllers"),
        get("/v1/peers", listings::peers, "Checks the other controllers"),
        get("/v1/sites", sites::overview, "Shows the link to the other site"),
        get("/v1/sites/leave", site_standing::show_leave, "Shows the progress of a planned stop"),
        get("/v1/sites/comparison", sites::compare, "Compares the data of both sites"),
        get("/v1/gpus", gpus::list, "Lists GPUs and repairs"),
        get("/v1/projects/{name}/contexts", usage::contexts, "Lists conversations"),
        get("/v1/erasures", storage::show_erasure_progress, "Says whether erasures are complete"),
        get("/v1/master-key", storage::master_key, "Shows how far the replacement of the master key is"),
        get("/v1/damage", storage::damage, "Lists damaged data"),
        get("/v1/objects", objects::show, "Shows the object store"),
        get("/v1/usage", usage::usage, "Lists calls and tokens"),
        get("/v1/quotas", usage::quotas, "Shows how much of each quota is used"),
        get("/v1/requests/{id}", explain::explain, "Shows what happened to a request"),
        get("/metrics", metrics, "Returns Prometheus metrics"),
    ]
}

#[rustfmt::skip]
fn system_routes() -> Vec<AdminHttpRoute> {
    vec![
        get("/v1/backup", backup::create_backup, "Returns a new backup"),
        post("/v1/backup", backup::record_stored_backup, "Records where a backup was stored"),
        get("/v1/backup/sent/{nonce}", backup::sent_backup_report, "Says what a backup contained"),
        get("/v1/backup/history", backup_history::show, "Says which backups are from this site's history"),
        get("/v1/backup/erasures", storage::erasures, "Returns the list of erasures, encrypted"),
        get("/v1/backup/segments", backup::segment_names, "Lists the audit segments to back up"),
        get("/v1/backup/segments/{name}", backup::get_segment, "Returns an audit segment, encrypted"),
        get("/v1/tenants/{name}/backup", storage::backup_tenant, "Returns a tenant's backup"),
        put("/v1/tenants/{name}/backup", storage::restore_tenant, "Restores a tenant's backup"),
        post("/v1/pulls", pulls::begin, "Begins or resumes sending a model's files"),
        delete("/v1/pulls", pulls::discard, "Deletes unfinished pulls"),
        put("/v1/pulls/{id}/{file}/{offset}", pulls::append, "Appends to a file of a pull"),
        post("/v1/download", download::begin, "Has the controller download and import a model"),
        delete("/v1/download", download::cancel, "Cancels the download"),
        post("/v1/download/plan", download::plan, "Calculates where a hub's model would fit"),
        post("/v1/models", models::import, "Imports a model"),
        delete("/v1/models/{name}", models::remove_model, "Removes an unused revision"),
        post("/v1/prune", disks::prune, "Deletes the model files that nothing uses"),
        post("/v1/deployments", deploy::deploy, "Creates or changes a deployment"),
        post("/v1/deployment-plan", deploy::preview::plan, "Says what an order to deploy would do, and whether it fits"),
        delete("/v1/deployments/{name}", deploy::undeploy, "Removes a deployment"),
        put("/v1/deployments/{name}/replicas", redeploy::scale, "Changes the number of replicas"),
        put("/v1/deployments/{name}/options", options::set, "Changes a deployment's options"),
        put("/v1/aliases/{name}", deploy::set_alias, "Creates or moves an alias"),
        delete("/v1/aliases/{name}", deploy::remove_alias, "Removes an alias"),
        put("/v1/routes/{name}", model_routes::set, "Creates or changes a route"),
        post("/v1/provider-test", providers::test, "Tries a hosted model with fixed questions"),
        put("/v1/routes/{name}/weights", model_routes::set_weights, "Changes the weights of a route's targets"),
        delete("/v1/routes/{name}", model_routes::remove, "Removes a route or an alias"),
        get("/v1/deployments/{name}/logs", logs::show, "Returns the workers' last log lines"),
        get("/v1/agents/{name}/support", logs::support_bundle, "Returns an agent's part of a support bundle"),
        delete("/v1/agents/{name}", agents::forget_agent, "Removes an agent from this controller's list"),
        put("/v1/agents/{name}/standing", agents::set_cordon_state, "Cordons, drains or uncordons an agent"),
        delete("/v1/agents/{name}/workers", agents::evict, "Stops the workers of a draining agent"),
        post("/v1/controllers/{name}", controllers::add, "Adds a controller"),
        delete("/v1/controllers/{name}", controllers::remove, "Removes a controller"),
        put("/v1/controllers/{name}/address", controllers::set_address, "Gives a controller a new address"),
        post("/v1/gpus/release", gpus::release, "Returns a GPU to service"),
        post("/v1/sites/{name}/lost", site_standing::declare_lost, "Declares the other site lost"),
        post("/v1/sites/{name}/retire", site_standing::retire, "Retires the other site for good"),
        post("/v1/sites/leave", site_standing::leave, "Prepares this site for a planned stop")
            .request_body::<site_standing::SiteLeaveRequest>(),
        delete("/v1/sites/leave", site_standing::cancel_leave, "Takes this site back into service"),
        post("/v1/sites/adopt/{life}", sites::adopt, "Adopts a life of the other site"),
        put("/v1/sites/acceptance", survival::set_acceptance, "Accepts that a site lacks something, or takes that back"),
        post("/v1/sites/drill", sites::start_drill, "Starts a drill"),
        post("/v1/alerts/silence", alerts::silence, "Silences a rule"),
        post("/v1/alerts/unsilence", alerts::unsilence, "Ends a silence"),
        post("/v1/alerts/test", alerts::test, "Sends a test notification"),
        post("/v1/objects/adopt", objects::adopt, "Adopts the objects from before a restore"),
        delete("/v1/cache", cache::clear_all, "Empties the answer cache"),
        delete("/v1/tenants/{name}/cache", cache::clear_tenant, "Empties a tenant's answer cache"),
        post("/v1/drain", drain::drain, "Drains this controller")
            .request_body::<drain::DrainControllerRequest>(),
        post("/v1/undrain", drain::undrain, "Cancels the drain"),
        put("/v1/level/hold", level::hold, "Holds the feature level"),
        delete("/v1/level/hold", level::release, "Releases the feature level"),
    ]
}

#[rustfmt::skip]
fn security_routes() -> Vec<AdminHttpRoute> {
    vec![
        post("/v1/keys", keys::create_key, "Creates a key, and returns its secret once"),
        post("/v1/keys/revoke", leaks::revoke, "Revokes a key by its secret"),
        delete("/v1/keys/{id}", keys::delete_key, "Removes a revoked key"),
        put("/v1/keys/{id}/policy", keys::set_policy, "Changes the given scopes and quotas; null lifts one")
            .request_body::<Policy>(),
        put("/v1/keys/{id}/note", keys::set_note, "Changes a key's note"),
        post("/v1/keys/{id}/rotate", keys::rotate, "Gives a pair a second secret"),
        post("/v1/keys/{id}/retire", keys::retire, "Withdraws a pair's older secret"),
        put("/v1/providers/{name}/projects/{project}", providers::allow, "Lets a project reach a hosted provider"),
        delete("/v1/providers/{name}/projects/{project}", providers::deny, "Withdraws a project's permission for a hosted provider"),
        post("/v1/keys/{id}/revoke", keys::revoke_key, "Revokes a key"),
        get("/v1/filters/{project}", filters::show, "Returns a word list"),
        put("/v1/filters/{project}", filters::put, "Sets a word list"),
        delete("/v1/filters/{project}", filters::remove, "Removes a word list"),
        post("/v1/filter-test", filters::test, "Tries a word list on a text"),
        put("/v1/guards/{project}", guards::put, "Sets a project's guard"),
        delete("/v1/guards/{project}", guards::remove, "Removes a project's guard"),
        post("/v1/guard-test", guards::test, "Tries a guard service on a text"),
        post("/v1/clock/confirm", clock::confirm, "Confirms the date after a jump of the clocks or a long stop"),
        put("/v1/separation", separation::set, "Turns the separation of duties on or off"),
        post("/v1/revocations", revocations::revoke, "Revokes a node's older certificates"),
        put("/v1/tenants/{name}", tenants::put_tenant, "Creates or changes a tenant"),
        delete("/v1/tenants/{name}", removals::remove_tenant, "Removes a tenant without projects"),
        delete("/v1/tenants/{name}/contexts", usage::erase_tenant, "Erases a tenant's data"),
        put("/v1/projects/{name}", tenants::put_project, "Creates or changes a project"),
        delete("/v1/projects/{name}", removals::remove_project, "Removes an empty project"),
        delete("/v1/projects/{name}/contexts", usage::delete_contexts, "Erases one conversation or all"),
        delete("/v1/projects/{name}/data", usage::erase_project, "Erases a project's data"),
        get("/v1/projects/{name}/restore", project_restore::check, "Checks that a backup can be used to restore deleted items; needs the audit role too"),
        put("/v1/projects/{name}/restore", project_restore::restore, "Lists or restores a project's deleted items from a backup; needs the audit role too"),
        post("/v1/projects/{name}/users/erase", users::erase, "Erases an end user's stored turns"),
    ]
}

#[rustfmt::skip]
fn audit_routes() -> Vec<AdminHttpRoute> {
    vec![
        get("/v1/acts", acts::list, "Lists what administrators changed"),
        post("/v1/keys/{id}/approve", keys::approve, "Approves a pending key"),
        get("/v1/sites/audit", sites::audit_segment, "Returns a segment of both sites' trails"),
        get("/v1/audit/records", audit::search, "Searches the trail"),
        post("/v1/audit/records", users::search, "Searches the trail for an end user's turns"),
        get("/v1/audit/rows", audit::search_rows, "Lists requests and changes, one row each"),
        post("/v1/audit/rows", users::search_rows, "Lists an end user's requests, one row each"),
        post("/v1/projects/{name}/users/export", users::export, "Returns a page of an end user's stored turns"),
        get("/v1/audit/export", audit::export, "Exports the trail, signed"),
        get("/v1/audit/proofs/{id}", audit::prove, "Proves that a request is in the trail"),
        get("/v1/audit/texts/{id}", audit::read_texts, "Returns a request's body and answer"),
        get("/v1/audit/digest", audit::digest, "Returns the digest that records have for a text"),
        put("/v1/audit/holds/{name}", audit::place_hold, "Places a legal hold"),
        delete("/v1/audit/holds/{name}", audit::release_hold, "Ends a legal hold"),
    ]
}

async fn metrics(State(control): ControlApiState) -> String {
    control.deps.metrics.render()
}

async fn unknown_route(method: Method, uri: Uri) -> Error {
    Error::NotFound(format!("there is no {method} {}", uri.path()))
}
