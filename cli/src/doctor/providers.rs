//! Points out providers that nothing probes or that get plain HTTP, and projects that send text unmasked.
//! A failing probe is among the controller's problems.

use izar_admin_types::routes::ProviderView;
use izar_client::admin::AdminClient;

use super::DoctorFinding;
use crate::providers::masking_gaps;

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
    }
    findings.extend(check_masking(admin).await);
    findings
}

async fn check_masking(admin: &AdminClient) -> Vec<DoctorFinding> {
    let warning =
        |found| DoctorFinding::warning(CHECK_NAME, found, masking_gaps::PII_MASKING_GAP_ADVICE);
    match masking_gaps::find(admin, None).await {
        Ok(found) => found.into_iter().map(warning).collect(),
        Err(error) => {
            let fix = "to check what leaves for providers, run this with the security role";
            vec![DoctorFinding::warning(
                CHECK_NAME,
                format!("{error:#}"),
                fix,
            )]
        }
    }
}
