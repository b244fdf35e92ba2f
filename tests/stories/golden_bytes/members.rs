//! Lists of controllers.

use izar_common::wire::Extensible;
use izar_common::wire::peer::ControllerAddressList;
use izar_state::cluster::members::{RaftMember, RaftMemberStage, RaftMembership};
use izar_state::command::Command;

use super::samples::name;

pub fn set_members() -> Command {
    Command::SetMembers(Extensible(list()))
}

pub fn published() -> Extensible<ControllerAddressList> {
    Extensible(list().to_address_list(|member| member.address))
}

fn list() -> RaftMembership {
    let member = |id: u64, stage| {
        Extensible(RaftMember {
            id,
            node: name(&format!("c{id}")),
            address: name(&format!("192.0.2.{id}:7443")),
            partner_address: (id == 4).then(|| name("[2001:db8::4]:7444")),
            stage,
        })
    };
    RaftMembership {
        life_number: 1,
        version: 1,
        last_id: 4,
        members: vec![
            member(1, RaftMemberStage::Voting),
            member(2, RaftMemberStage::Leaving),
            member(4, RaftMemberStage::Joining),
        ],
    }
}
