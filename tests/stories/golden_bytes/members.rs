//! Lists of controllers.

use izar_common::wire::Tagged;
use izar_common::wire::peer::Controllers;
use izar_state::cluster::members::{Controller, Membership, Stage};
use izar_state::command::Command;

use super::samples::name;

pub fn set_members() -> Command {
    Command::SetMembers(Tagged(list()))
}

pub fn published() -> Tagged<Controllers> {
    Tagged(list().published(|member| member.address))
}

fn list() -> Membership {
    let member = |id: u64, stage| {
        Tagged(Controller {
            id,
            node: name(&format!("c{id}")),
            address: name(&format!("192.0.2.{id}:7443")),
            partner_address: (id == 4).then(|| name("[2001:db8::4]:7444")),
            stage,
        })
    };
    Membership {
        life: 1,
        version: 1,
        last_id: 4,
        members: vec![
            member(1, Stage::Voting),
            member(2, Stage::Leaving),
            member(4, Stage::Joining),
        ],
    }
}
