//! Reports the alarms that a controller raises about itself.

use izar_admin_types::ControllerStatus;
use izar_admin_types::alerts::ControllerAlarm;

use super::DoctorFinding;

const ALARM_FIX_HINT: &str =
    "find its alert with izar alerts list, and look that up in docs/operating.md";

/// Their checks say more: whether damage was repaired, and what a site lacks right now.
const ALARMS_WITH_OWN_CHECK: [ControllerAlarm; 2] = [
    ControllerAlarm::DataDamaged,
    ControllerAlarm::SiteNotSelfSufficient,
];

pub fn evaluate(status: &ControllerStatus) -> Vec<DoctorFinding> {
    let mut findings = Vec::new();
    for (kind, cause) in &status.alarms {
        let check = kind.replace('_', " ");
        if kind == ControllerAlarm::NotReady.name() {
            findings.push(DoctorFinding::failure(
                &check,
                cause.clone(),
                ALARM_FIX_HINT,
            ));
        } else if !ALARMS_WITH_OWN_CHECK
            .iter()
            .any(|alarm| kind == alarm.name())
        {
            findings.push(DoctorFinding::warning(
                &check,
                cause.clone(),
                ALARM_FIX_HINT,
            ));
        }
    }
    findings
}
