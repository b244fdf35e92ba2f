//! Points out routes to a hosted model that this controller's settings lack.

use izar_admin_types::routes::{ProviderView, RouteView};
use izar_client::admin::AdminClient;

use super::DoctorFinding;

pub async fn run_checks(admin: &AdminClient) -> Vec<DoctorFinding> {
    // A controller that does not answer has its own finding.
    let routes: Vec<RouteView> = admin.get("/v1/routes?stale=true").await.unwrap_or_default();
    let Ok(providers) = admin
        .get::<Vec<ProviderView>>("/v1/providers?stale=true")
        .await
    else {
        return Vec::new();
    };
    let finding = |route: &RouteView| {
        let mut hosted_models = route.also_hosted.iter().chain(&route.hosted);
        let hosted = hosted_models.find(|model| {
            !providers
                .iter()
                .any(|provider| provider.models.contains(model))
        })?;
        let found = format!(
            "route {} leads to {hosted}, which this controller's settings lack",
            route.name
        );
        Some(DoctorFinding::warning(
            "routes",
            found,
            "add its provider to the settings, or change the route",
        ))
    };
    routes.iter().filter_map(finding).collect()
}
