//! `izar drain` and `izar undrain`: prepare this controller for maintenance, and return it to
//! service.

use izar_admin_types::ControllerDrainStatus;
use serde_json::json;

use crate::{GlobalArgs, show};

pub async fn drain(force: bool, globals: &GlobalArgs) -> anyhow::Result<()> {
    let drain: ControllerDrainStatus = globals
        .admin()
        .post("/v1/drain", &json!({ "force": force }))
        .await?;
    show::print(globals.json, &drain, format_status)
}

pub async fn undrain(globals: &GlobalArgs) -> anyhow::Result<()> {
    let drain: ControllerDrainStatus = globals.admin().post("/v1/undrain", &json!({})).await?;
    show::print(globals.json, &drain, format_status)
}

fn format_status(drain: &ControllerDrainStatus) -> String {
    let leadership = match &drain.leader {
        Some(leader) if *leader == drain.node && drain.draining => {
            "it still leads, because no other controller can take over".to_owned()
        }
        Some(leader) if *leader == drain.node => "it leads".to_owned(),
        Some(leader) => format!("{leader} leads"),
        None => "NO controller leads".to_owned(),
    };
    let ControllerDrainStatus { node, running, .. } = drain;
    if drain.draining {
        format!(
            "{node} is draining: clients move to other controllers, {leadership}, {running} requests still run here. Stop it when none is left (see izar status), or cancel with izar undrain.\n"
        )
    } else {
        format!("{node} is serving; {leadership}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_says_who_leads_and_what_is_left() {
        let drain = |draining: bool, leader: Option<&str>| {
            let node = "c1".parse().unwrap();
            let leader = leader.map(|leader| leader.parse().unwrap());
            format_status(&ControllerDrainStatus {
                node,
                draining,
                leader,
                running: 3,
            })
        };
        let text = drain(true, Some("c2"));
        assert!(
            text.contains("c2 leads") && text.contains("3 requests"),
            "{text}"
        );
        assert!(drain(true, Some("c1")).contains("no other controller"));
        assert_eq!(drain(false, Some("c1")), "c1 is serving; it leads\n");
        assert!(drain(false, None).contains("NO controller leads"));
    }
}
