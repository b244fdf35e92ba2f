//! Points out providers that nothing probes or that get plain HTTP, and projects that send them real personal numbers.
//! A failing probe is among the controller's problems.

use izar_admin_types::routes::ProviderView;
use izar_client::admin::AdminClient;

use super::DoctorFinding;

const CHECK_NAME: &str = "providers";

pub async fn run_checks(admin: &AdminClient) -> Vec<DoctorFinding> {
    // A controller that does not answer has its own finding.
    let Ok(providers) = admin
        .get::<Vec<ProviderView>>("/v1/providers?stale=true")
        .await
    else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    for provider in providers.iter().filter(|one| one.url.is_some()) {
        let name = &provider.name;
        if provider.probe_interval_s.is_none() {
            let found =
                format!("provider {name} is not probed, so it counts as ready even if it is down");
            let fix = format!(
                "set providers.{name}.probe_interval_s, and run izar providers test {name}"
            );
            findings.push(DoctorFinding::warning(CHECK_NAME, found, fix));
        }
        if provider.allow_http {
            let found = format!(
                "provider {name} has allow_http, so prompts and its key may cross the network unencrypted"
            );
            findings.push(DoctorFinding::warning(
                CHECK_NAME,
                found,
                "give the server a certificate, and remove allow_http",
            ));
        }
        for permission in provider.projects.iter().filter(|one| one.real_numbers) {
            let project = &permission.project;
            let found = format!(
                "project {project} sends {name} the personal numbers that its word list does not hide"
            );
            let fix = "unless the provider must read them, run izar providers allow again without --real-numbers";
            findings.push(DoctorFinding::warning(CHECK_NAME, found, fix));
        }
    }
    findings
}
