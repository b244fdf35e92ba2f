//! Points out providers that nothing probes or that get plain HTTP, and projects that send text unmasked.
//! A failing probe is among the controller's problems.

use izar_admin_types::routes::ProviderInfo;
use izar_client::admin::Admin;

use super::Finding;
use crate::providers::unmasked;

const CHECK: &str = "providers";

pub async fn examine(admin: &Admin) -> Vec<Finding> {
    // An older controller has no providers.
    let all: Vec<ProviderInfo> = admin
        .get("/v1/providers?stale=true")
        .await
        .unwrap_or_default();
    let mut findings = Vec::new();
    for provider in all.iter().filter(|one| one.url.is_some()) {
        let name = &provider.name;
        if provider.probe_interval_s.is_none() {
            let found =
                format!("provider {name} is not probed, so it counts as ready even if it is down");
            let fix = format!(
                "set providers.{name}.probe_interval_s, and run izar providers test {name}"
            );
            findings.push(Finding::warning(CHECK, found, fix));
        }
        if provider.allow_http {
            let found = format!(
                "provider {name} has allow_http, so prompts and its key may cross the network unencrypted"
            );
            findings.push(Finding::warning(
                CHECK,
                found,
                "give the server a certificate, and remove allow_http",
            ));
        }
    }
    findings.extend(examine_masks(admin).await);
    findings
}

async fn examine_masks(admin: &Admin) -> Vec<Finding> {
    let warning = |found| Finding::warning(CHECK, found, unmasked::FIX);
    match unmasked::find(admin, None).await {
        Ok(found) => found.into_iter().map(warning).collect(),
        Err(error) => {
            let fix = "to check what leaves for providers, run this with the security role";
            vec![Finding::warning(CHECK, format!("{error:#}"), fix)]
        }
    }
}
