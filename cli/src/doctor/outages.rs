//! Reports neighbours that are down, and crash loops.
//!
//! They are read from the alerts, which cover all controllers and more than this moment: only the leader
//! calls some neighbours, and a crash loop looks healthy between its crashes.

use izar_admin_types::alerts::{AlertView, Listing, Neighbour, Severity, Status};
use izar_client::admin::Admin;
use izar_common::id::NodeId;

use super::Finding;

pub async fn examine(admin: &Admin, node: &NodeId) -> Vec<Finding> {
    match admin.get::<Listing>("/v1/alerts").await {
        Ok(listing) => {
            let alerts = listing.alerts.iter();
            alerts.filter_map(|alert| judge(alert, node)).collect()
        }
        Err(error) => {
            let fix = "try again: izar alerts list";
            vec![Finding::warning("alerts", format!("{error:#}"), fix)]
        }
    }
}

fn judge(alert: &AlertView, node: &NodeId) -> Option<Finding> {
    let (rule, subject) = (&alert.name.rule, &alert.name.subject);
    let check = match Neighbour::of_rule(rule) {
        _ if alert.status == Status::Resolved => return None,
        // These have checks of their own on this controller.
        Some(Neighbour::Kms | Neighbour::ObjectStore) if subject == node.as_str() => return None,
        Some(kind) => kind.name().replace('_', " "),
        None if rule == "IzarWorkersFail" && alert.status != Status::Pending => "workers".into(),
        None => return None,
    };
    let found = format!("{subject}: {}", alert.detail);
    let fix = format!("see {rule} in docs/operating.md");
    Some(match (alert.status, alert.severity) {
        (Status::Firing, Severity::Critical) => Finding::failure(&check, found, fix),
        _ => Finding::warning(&check, found, fix),
    })
}
