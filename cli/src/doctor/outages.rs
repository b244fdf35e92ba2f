//! Reports external services that are down, and workers in a crash loop.
//!
//! Both are read from the alerts, which cover all controllers and more than this moment: only the leader calls some
//! external services, and a crash loop looks healthy between its crashes.

use izar_admin_types::alerts::{
    AlertListing, AlertSeverity, AlertStatus, AlertView, ExternalServiceKind,
};
use izar_client::admin::AdminClient;
use izar_common::id::NodeId;

use super::DoctorFinding;

pub async fn run_checks(admin: &AdminClient, node: &NodeId) -> Vec<DoctorFinding> {
    match admin.get::<AlertListing>("/v1/alerts").await {
        Ok(listing) => {
            let alerts = listing.alerts.iter();
            alerts.filter_map(|alert| evaluate(alert, node)).collect()
        }
        Err(error) => {
            let fix = "try again: izar alerts list";
            vec![DoctorFinding::warning("alerts", format!("{error:#}"), fix)]
        }
    }
}

fn evaluate(alert: &AlertView, node: &NodeId) -> Option<DoctorFinding> {
    let rule = &alert.name.rule;
    let subject = &alert.name.subject;
    let check = match ExternalServiceKind::of_rule(rule) {
        _ if alert.status == AlertStatus::Resolved => return None,
        // These have checks of their own on this controller.
        Some(ExternalServiceKind::Kms | ExternalServiceKind::ObjectStore)
            if subject == node.as_str() =>
        {
            return None;
        }
        Some(kind) => kind.name().replace('_', " "),
        None if rule == "IzarWorkersFail" && alert.status != AlertStatus::Pending => {
            "workers".into()
        }
        None => return None,
    };
    let found = format!("{subject}: {}", alert.detail);
    let fix = format!("see {rule} in docs/operating.md");
    Some(match (alert.status, alert.severity) {
        (AlertStatus::Firing, AlertSeverity::Critical) => {
            DoctorFinding::failure(&check, found, fix)
        }
        _ => DoctorFinding::warning(&check, found, fix),
    })
}
