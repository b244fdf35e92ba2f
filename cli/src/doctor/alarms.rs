//! Reports the alarms that a controller raises about itself.

use izar_admin_types::Status;
use izar_admin_types::alerts::Alarm;

use super::Finding;

const FIX: &str = "find its alert with izar alerts list, and look that up in docs/operating.md";

pub fn judge(status: &Status) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (kind, cause) in &status.alarms {
        let check = kind.replace('_', " ");
        // Damage has a check of its own, which tells what is mended from what is not.
        if kind == Alarm::NotReady.name() {
            findings.push(Finding::failure(&check, cause.clone(), FIX));
        } else if kind != Alarm::Damage.name() {
            findings.push(Finding::warning(&check, cause.clone(), FIX));
        }
    }
    findings
}
