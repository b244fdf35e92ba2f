//! Every route of the admin API, by the role that it needs.

use std::sync::Arc;

use axum::Router;
use axum::extract::State as Extract;
use axum::http::{Method, Uri};
use axum::middleware::from_fn_with_state;
use axum::routing::{delete, get, post, put};

use super::error::Error;
use super::roles::{self, Role};
use super::{
    Control, Shared, acts, agents, alerts, audit, backup, cache, clock, controllers, deploy,
    download, drain, explain, filters, gpus, history, keys, leaks, level, listings, logs, models,
    objects, options, overview, pulls, reader, redeploy, removals, revocations, separation, sites,
    sizing, storage, tenants, usage,
};

type Routes = Router<Arc<Control>>;

/// The routes. Requests must already carry their [`access::Administrator`].
pub fn all(control: &Arc<Control>) -> Router {
    let needs = |role: Option<Role>, routes: Routes| {
        routes.route_layer(from_fn_with_state((control.clone(), role), roles::guard))
    };
    Router::new()
        .route("/v1/whoami", get(roles::whoami))
        .merge(needs(None, reading()))
        .merge(needs(Some(Role::System), system()))
        .merge(needs(Some(Role::Security), security()))
        .merge(needs(Some(Role::Audit), auditing()))
        .fallback(unknown)
        .method_not_allowed_fallback(unknown)
        .with_state(control.clone())
}

fn reading() -> Routes {
    Router::new()
        .route("/v1/status", get(listings::status))
        .route("/v1/level", get(level::show))
        .route("/v1/clock", get(clock::show))
        .route("/v1/overview", get(overview::overview))
        .route("/v1/alerts", get(alerts::list))
        .route("/v1/alerts/rules", get(alerts::rules))
        .route("/v1/audit/key", get(audit::key))
        .route("/v1/audit/holds", get(audit::holds))
        .route("/v1/keys", get(listings::keys))
        .route("/v1/keys/identify", post(leaks::identify))
        .route("/v1/reader", get(reader::show))
        .route("/v1/separation", get(separation::show))
        .route("/v1/revocations", get(listings::revocations))
        .route("/v1/models", get(listings::models))
        .route("/v1/models/{name}/plan", get(sizing::plan))
        .route("/v1/hardware", get(sizing::hardware))
        .route("/v1/download", get(download::show))
        .route("/v1/import", get(models::progress))
        .route("/v1/deployments", get(listings::deployments))
        .route("/v1/agents", get(listings::agents))
        .route("/v1/tenants", get(listings::tenants))
        .route("/v1/projects", get(listings::projects))
        .route("/v1/filters", get(filters::list))
        .route("/v1/requests", get(listings::requests))
        .route("/v1/turns", get(listings::turns))
        .route("/v1/controllers", get(controllers::list))
        .route("/v1/peers", get(listings::peers))
        .route("/v1/sites", get(sites::overview))
        .route("/v1/sites/comparison", get(sites::compare))
        .route("/v1/gpus", get(gpus::list))
        .route("/v1/projects/{name}/contexts", get(usage::contexts))
        .route("/v1/erasures", get(storage::progress))
        .route("/v1/master-key", get(storage::master_key))
        .route("/v1/damage", get(storage::damage))
        .route("/v1/objects", get(objects::show))
        .route("/v1/usage", get(usage::usage))
        .route("/v1/requests/{id}", get(explain::explain))
        .route("/metrics", get(metrics))
}

fn system() -> Routes {
    Router::new()
        .route("/v1/backup", get(backup::backup).post(backup::kept))
        .route("/v1/backup/sent/{nonce}", get(backup::sent))
        .route("/v1/backup/history", get(history::show))
        .route("/v1/backup/erasures", get(storage::erasures))
        .route("/v1/backup/segments", get(backup::segment_names))
        .route("/v1/backup/segments/{name}", get(backup::one_segment))
        .route(
            "/v1/tenants/{name}/backup",
            get(storage::backup).put(storage::restore),
        )
        .route("/v1/pulls", post(pulls::begin).delete(pulls::discard))
        .route("/v1/pulls/{id}/{file}/{offset}", put(pulls::append))
        .route(
            "/v1/download",
            post(download::begin).delete(download::cancel),
        )
        .route("/v1/download/plan", post(download::plan))
        .route("/v1/models", post(models::import))
        .route("/v1/models/{name}", delete(models::remove_model))
        .route("/v1/deployments", post(deploy::deploy))
        .route("/v1/deployments/{name}", delete(deploy::undeploy))
        .route("/v1/deployments/{name}/replicas", put(redeploy::scale))
        .route("/v1/deployments/{name}/options", put(options::set))
        .route(
            "/v1/aliases/{name}",
            put(deploy::set_alias).delete(deploy::remove_alias),
        )
        .route("/v1/deployments/{name}/logs", get(logs::show))
        .route("/v1/agents/{name}", delete(agents::forget_agent))
        .route("/v1/agents/{name}/standing", put(agents::set_standing))
        .route("/v1/agents/{name}/workers", delete(agents::evict))
        .route(
            "/v1/controllers/{name}",
            post(controllers::add).delete(controllers::remove),
        )
        .route(
            "/v1/controllers/{name}/address",
            put(controllers::set_address),
        )
        .route("/v1/gpus/release", post(gpus::release))
        .route("/v1/sites/{name}/lost", post(sites::declare_lost))
        .route("/v1/sites/adopt/{life}", post(sites::adopt))
        .route("/v1/sites/drill", post(sites::drill))
        .route("/v1/alerts/silence", post(alerts::silence))
        .route("/v1/alerts/unsilence", post(alerts::unsilence))
        .route("/v1/alerts/test", post(alerts::test))
        .route("/v1/objects/adopt", post(objects::adopt))
        .route("/v1/cache", delete(cache::clear_all))
        .route("/v1/tenants/{name}/cache", delete(cache::clear_tenant))
        .route("/v1/drain", post(drain::drain))
        .route("/v1/undrain", post(drain::undrain))
        .route("/v1/level/hold", put(level::hold).delete(level::release))
}

fn security() -> Routes {
    Router::new()
        .route("/v1/keys", post(keys::create_key))
        .route("/v1/keys/revoke", post(leaks::revoke))
        .route("/v1/keys/{id}", delete(keys::delete_key))
        .route("/v1/keys/{id}/policy", put(keys::set_policy))
        .route("/v1/keys/{id}/note", put(keys::set_note))
        .route("/v1/keys/{id}/rotate", post(keys::rotate))
        .route("/v1/keys/{id}/retire", post(keys::retire))
        .route("/v1/keys/{id}/revoke", post(keys::revoke_key))
        .route(
            "/v1/filters/{project}",
            get(filters::show).put(filters::put).delete(filters::remove),
        )
        .route("/v1/filter-test", post(filters::test))
        .route("/v1/clock/confirm", post(clock::confirm))
        .route("/v1/separation", put(separation::set))
        .route("/v1/revocations", post(revocations::revoke))
        .route(
            "/v1/tenants/{name}",
            put(tenants::put_tenant).delete(removals::tenant),
        )
        .route("/v1/tenants/{name}/contexts", delete(usage::erase_tenant))
        .route(
            "/v1/projects/{name}",
            put(tenants::put_project).delete(removals::project),
        )
        .route(
            "/v1/projects/{name}/contexts",
            delete(usage::delete_contexts),
        )
}

fn auditing() -> Routes {
    Router::new()
        .route("/v1/acts", get(acts::list))
        .route("/v1/keys/{id}/approve", post(keys::approve))
        .route("/v1/sites/audit", get(sites::audit))
        .route("/v1/audit/records", get(audit::search))
        .route("/v1/audit/export", get(audit::export))
        .route("/v1/audit/proofs/{id}", get(audit::prove))
        .route("/v1/audit/texts/{id}", get(audit::texts))
        .route("/v1/audit/digest", get(audit::digest))
        .route(
            "/v1/audit/holds/{name}",
            put(audit::hold).delete(audit::release),
        )
}

async fn metrics(Extract(control): Shared) -> String {
    control.parts.metrics.render()
}

async fn unknown(method: Method, uri: Uri) -> Error {
    Error::NotFound(format!("there is no {method} {}", uri.path()))
}
