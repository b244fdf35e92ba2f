//! Records in the Common Event Format, which most SIEM systems read.
//!
//! A line has the fields of a search and a summary; only the JSON is complete. Source: ArcSight's
//! "Implementing Common Event Format", version 25.

use super::AuditSearchEntry;

/// Writes a record as one line.
pub fn format_line(entry: &AuditSearchEntry) -> String {
    let severity = match entry.status {
        Some(401 | 403) => 6,
        Some(400..) => 4,
        _ => 2,
    };
    let version = env!("CARGO_PKG_VERSION");
    let event = &entry.event;
    let name = event.replace('_', " ");
    let mut line = format!(
        "CEF:0|Izar|Izar|{version}|{event}|{name}|{severity}|rt={}",
        entry.at_ms
    );
    let fields = [
        ("externalId", Some(entry.seq.to_string())),
        ("cs1Label=site cs1", Some(entry.site.clone())),
        ("cs2Label=project cs2", entry.any_project()),
        (
            "cs3Label=request cs3",
            entry.request.map(|id| id.to_string()),
        ),
        (
            "cn1Label=status cn1",
            entry.status.map(|status| status.to_string()),
        ),
        ("suser", entry.key.clone()),
        // `src` is for IPv4 only.
        match entry.address {
            Some(address) if address.is_ipv6() => ("c6a2", Some(address.to_string())),
            address => ("src", address.map(|address| address.to_string())),
        },
        ("msg", Some(entry.description())),
    ];
    for (name, value) in fields {
        if let Some(value) = value {
            line += &format!(" {name}={}", value.replace('\\', r"\\").replace('=', r"\="));
        }
    }
    line
}
