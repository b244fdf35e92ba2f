//! Checks the link to the other site. A missing partner is only a warning, because this site works alone.

use izar_admin_types::sites::SitesOverview;
use izar_client::admin::AdminClient;

use super::DoctorFinding;
use crate::show;

/// The threshold of the alert `IzarPartnerLags`.
const PARTNER_LAG_WARNING_MS: u64 = 10_000;
const CHECK_NAME: &str = "other site";
const PARTNER_SITE_FIX_HINT: &str = "see izar sites at both sites, and docs/sites.md";

pub async fn run_checks(admin: &AdminClient) -> Vec<DoctorFinding> {
    let report = match admin.get("/v1/sites").await {
        Ok(SitesOverview {
            partner: Some(report),
            ..
        }) => report,
        Ok(_) => return Vec::new(),
        Err(error) => {
            return vec![DoctorFinding::warning(
                CHECK_NAME,
                format!("{error:#}"),
                PARTNER_SITE_FIX_HINT,
            )];
        }
    };
    let site = &report.site;
    let lag = show::duration(report.outgoing.lag_ms);
    let summary = if report.catching_up {
        let fix = format!("connect {site}; if it is gone for good: izar sites declare-lost {site}");
        DoctorFinding::failure(
            CHECK_NAME,
            format!("requests are refused until the data from {site} has arrived"),
            fix,
        )
    } else if !report.connected {
        let state = if report.declared_lost {
            "declared lost"
        } else {
            "disconnected"
        };
        DoctorFinding::warning(
            CHECK_NAME,
            format!("{site} is {state}; this site is serving alone"),
            PARTNER_SITE_FIX_HINT,
        )
    } else if report.outgoing.lag_ms > PARTNER_LAG_WARNING_MS {
        DoctorFinding::warning(
            CHECK_NAME,
            format!("{site} is up to {lag} behind"),
            PARTNER_SITE_FIX_HINT,
        )
    } else {
        DoctorFinding::ok(
            CHECK_NAME,
            format!("{site} is connected, and at most {lag} behind"),
        )
    };
    let problems = report
        .problems
        .iter()
        .map(|problem| DoctorFinding::warning(CHECK_NAME, problem, PARTNER_SITE_FIX_HINT));
    std::iter::once(summary).chain(problems).collect()
}
