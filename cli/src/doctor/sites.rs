//! Checks the link to the other site. A missing partner is only a warning, because this site works alone.

use izar_admin_types::site_standing::PartnerStanding;
use izar_admin_types::sites::SitesOverview;
use izar_admin_types::survival::SurvivalVerdict;
use izar_client::admin::AdminClient;

use super::DoctorFinding;
use crate::show;

/// The threshold of the alert `IzarPartnerLags`.
const PARTNER_LAG_WARNING_MS: u64 = 10_000;
const CHECK_NAME: &str = "other site";
const PARTNER_SITE_FIX_HINT: &str = "see izar sites at both sites, and docs/sites.md";

pub async fn run_checks(admin: &AdminClient) -> Vec<DoctorFinding> {
    let (report, standing, alone) = match admin.get("/v1/sites").await {
        Ok(SitesOverview {
            partner: Some(report),
            standing,
            alone,
            ..
        }) => (report, standing, alone),
        Ok(overview) if overview.standing.retired_site_answers => {
            return vec![DoctorFinding::warning(
                CHECK_NAME,
                "the retired site still runs, and erasures do not reach it",
                "switch it off, and destroy its disks",
            )];
        }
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
    // A retired copy that was restored also waits for data, but must not be told to declare its partner lost.
    if standing.is_retired {
        return vec![DoctorFinding::failure(
            CHECK_NAME,
            format!("{site} has retired this site, so requests are refused"),
            "switch this site off, and destroy its disks",
        )];
    }
    let summary = if report.catching_up {
        let fix = format!("connect {site}; if it is gone for good: izar sites declare-lost {site}");
        DoctorFinding::failure(
            CHECK_NAME,
            format!("requests are refused until the data from {site} has arrived"),
            fix,
        )
    } else if standing.leave.is_some() && !report.connected {
        DoctorFinding::failure(
            CHECK_NAME,
            format!("this site is out of service for a planned stop, and {site} is unreachable"),
            format!("check {site}; to serve again: izar sites leave --cancel"),
        )
    } else if standing.leave.is_some() {
        DoctorFinding::warning(
            CHECK_NAME,
            format!("this site is out of service for a planned stop; {site} is serving alone"),
            "to serve again: izar sites leave --cancel",
        )
    } else if standing.standing == Some(PartnerStanding::Away) {
        DoctorFinding::ok(
            CHECK_NAME,
            format!("{site} is away for a planned stop; this site is serving alone"),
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
    std::iter::once(summary)
        .chain(problems)
        .chain(alone.iter().map(evaluate_verdict))
        .collect()
}

fn evaluate_verdict(verdict: &SurvivalVerdict) -> DoctorFinding {
    const VERDICT_CHECK_NAME: &str = "site alone";
    if verdict.is_reliable() {
        return DoctorFinding::ok(VERDICT_CHECK_NAME, verdict.summary());
    }
    let fix =
        "see izar sites. Give the site what it lacks, or accept that with izar sites accept LACK";
    DoctorFinding::warning(VERDICT_CHECK_NAME, verdict.summary(), fix)
}
