//! Points out routes to a hosted model that this controller's settings lack.

use izar_admin_types::routes::{ProviderInfo, RouteInfo};
use izar_client::admin::Admin;

use super::Finding;

pub async fn examine(admin: &Admin) -> Vec<Finding> {
    // An older controller has no routes.
    let routes: Vec<RouteInfo> = admin.get("/v1/routes?stale=true").await.unwrap_or_default();
    let Ok(providers) = admin
        .get::<Vec<ProviderInfo>>("/v1/providers?stale=true")
        .await
    else {
        return Vec::new();
    };
    let finding = |route: &RouteInfo| {
        let mut all = route.also_hosted.iter().chain(&route.hosted);
        let hosted = all.find(|model| !providers.iter().any(|one| one.models.contains(model)))?;
        let found = format!(
            "route {} leads to {hosted}, which this controller's settings lack",
            route.name
        );
        Some(Finding::warning(
            "routes",
            found,
            "add its provider to the settings, or change the route",
        ))
    };
    routes.iter().filter_map(finding).collect()
}
