//! Raft membership: the controllers of a site, and the rules for changing them. Pure.
//!
//! Until the first change there is no row, and the configuration files name the members. A new life
//! begins without one too, because a restore may use other servers.
//!
//! A controller is first a learner without a vote, then a voter, then loses its vote again. Each step is an entry of
//! its own, so any two successive majorities overlap. The proposer computes the next membership, and the state accepts
//! it only if nothing has changed meanwhile.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use izar_common::id::NodeId;
use izar_common::wire::peer::ControllerAddressList;
use izar_common::wire::{Extensible, WireMessage};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};

/// Controllers per site: five, and two more so that new servers can be added before old ones are removed.
pub const MAX_CONTROLLERS: usize = 7;

/// The controllers of a site at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMembership {
    #[serde(rename = "life")]
    pub life_number: u64,
    /// Counts the changes in this life. 0 is the list in the configuration files.
    pub version: u64,
    /// The highest id so far. None is used twice.
    pub last_id: u64,
    pub members: Vec<Extensible<RaftMember>>,
}

/// One controller of a site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMember {
    /// Its Raft node id.
    pub id: u64,
    pub node: NodeId,
    /// Where controllers and agents of its site reach it.
    pub address: SocketAddr,
    /// Where the other site reaches it, if not at the same IP address and the usual port.
    pub partner_address: Option<SocketAddr>,
    pub stage: RaftMemberStage,
}

/// Whether a member votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RaftMemberStage {
    /// It copies the state, and does not vote yet.
    Joining,
    Voting,
    /// It finishes its requests, and no longer votes.
    Leaving,
}

/// Where a controller is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Addresses {
    /// Its QUIC address, for the controllers and agents of its site.
    pub address: SocketAddr,
    /// Its address for the other site. Default: the same IP address, with the port of `partner.listen`.
    #[serde(default)]
    pub partner_address: Option<SocketAddr>,
}

/// The change that an operator requests for one controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipChange {
    Add(Addresses),
    Move(Addresses),
    Remove,
}

/// Why a change is not proposed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipChangeError {
    #[error("there is no controller {0}; see izar controllers list")]
    UnknownController(NodeId),
    #[error("controller {0} already exists")]
    NameTaken(NodeId),
    #[error("{0} is already an address of controller {1}")]
    AddressTaken(SocketAddr, NodeId),
    #[error("{0} cannot be dialled; give the controller's own IP address and port")]
    BadAddress(SocketAddr),
    #[error("a site can have at most {MAX_CONTROLLERS} controllers")]
    TooManyControllers,
    #[error("{0} is still joining, and controllers change one at a time; start it, or remove it")]
    StillJoining(NodeId),
    #[error("{0} is still leaving, and controllers change one at a time; retry when it has left")]
    StillLeaving(NodeId),
    #[error("{0} is the site's only voting controller")]
    LastVoter(NodeId),
    #[error(
        "a new controller needs all others, and there is no answer from {0}; start or remove them first"
    )]
    Unreachable(String),
    #[error(
        "the site would lose its majority: it would need {needed} of {voters} controllers, and could not count on {unreachable}"
    )]
    WouldLoseQuorum {
        needed: usize,
        voters: usize,
        unreachable: String,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RaftMembershipRow(Extensible<RaftMembership>);

impl RaftMembership {
    pub fn iter(&self) -> impl Iterator<Item = &RaftMember> {
        self.members.iter().map(|member| &member.0)
    }

    pub fn get(&self, node: &NodeId) -> Option<&RaftMember> {
        self.iter().find(|member| member.node == *node)
    }

    pub fn by_id(&self, id: u64) -> Option<&RaftMember> {
        self.iter().find(|member| member.id == id)
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        self.iter().map(|member| member.node.clone()).collect()
    }

    /// The members at one stage.
    pub fn in_stage(&self, stage: RaftMemberStage) -> impl Iterator<Item = &RaftMember> {
        self.iter().filter(move |member| member.stage == stage)
    }

    pub fn voters(&self) -> BTreeSet<u64> {
        self.in_stage(RaftMemberStage::Voting)
            .map(|member| member.id)
            .collect()
    }

    /// The list of controllers for agents or the other site, with the address that they use for each member.
    pub fn to_address_list(
        &self,
        address: impl Fn(&RaftMember) -> SocketAddr,
    ) -> ControllerAddressList {
        let entry = |member: &RaftMember| (member.node.clone(), address(member));
        ControllerAddressList {
            life_number: self.life_number,
            version: self.version,
            addresses: self.iter().map(entry).collect(),
        }
    }

    /// The next membership, after an operator's change.
    pub fn with_change(
        &self,
        node: &NodeId,
        change: MembershipChange,
    ) -> Result<Self, MembershipChangeError> {
        match (self.get(node), change) {
            (Some(_), MembershipChange::Add(_)) => {
                return Err(MembershipChangeError::NameTaken(node.clone()));
            }
            (None, MembershipChange::Move(_) | MembershipChange::Remove) => {
                return Err(MembershipChangeError::UnknownController(node.clone()));
            }
            _ => {}
        }
        if let Some(other) = self.in_stage(RaftMemberStage::Leaving).next() {
            return Err(MembershipChangeError::StillLeaving(other.node.clone()));
        }
        if let Some(other) = self
            .in_stage(RaftMemberStage::Joining)
            .find(|other| other.node != *node)
        {
            return Err(MembershipChangeError::StillJoining(other.node.clone()));
        }

        match change {
            MembershipChange::Add(_) if self.members.len() >= MAX_CONTROLLERS => {
                Err(MembershipChangeError::TooManyControllers)
            }
            MembershipChange::Add(addresses) => {
                self.check_addresses(node, addresses)?;
                let mut next = self.successor();
                next.last_id += 1;
                next.members.push(Extensible(RaftMember {
                    id: next.last_id,
                    node: node.clone(),
                    address: addresses.address,
                    partner_address: addresses.partner_address,
                    stage: RaftMemberStage::Joining,
                }));
                Ok(next)
            }
            MembershipChange::Move(new_addresses) => {
                self.check_addresses(node, new_addresses)?;
                Ok(self.with_edited(node, |member| {
                    member.address = new_addresses.address;
                    member.partner_address = new_addresses.partner_address;
                }))
            }
            MembershipChange::Remove
                if self
                    .in_stage(RaftMemberStage::Voting)
                    .all(|voter| voter.node == *node) =>
            {
                Err(MembershipChangeError::LastVoter(node.clone()))
            }
            MembershipChange::Remove => {
                Ok(self.with_edited(node, |member| member.stage = RaftMemberStage::Leaving))
            }
        }
    }

    /// Checks that the site can work with this membership, which is the result of a change. `reachable` are the members
    /// that respond at their addresses in it.
    pub fn check_reachable(
        &self,
        node: &NodeId,
        change: MembershipChange,
        reachable: &BTreeSet<NodeId>,
    ) -> Result<(), MembershipChangeError> {
        let unreachable: Vec<&str> = self
            .in_stage(RaftMemberStage::Voting)
            .filter(|voter| !reachable.contains(&voter.node))
            .map(|voter| voter.node.as_str())
            .collect();
        let voters = self.voters().len();
        let needed = voters / 2 + 1;
        match change {
            MembershipChange::Add(_) if !unreachable.is_empty() => {
                Err(MembershipChangeError::Unreachable(unreachable.join(", ")))
            }
            // The controller has moved already, or it is the only voter, so no vote crosses the network.
            MembershipChange::Move(_) if reachable.contains(node) || voters == 1 => Ok(()),
            _ if voters - unreachable.len() >= needed => Ok(()),
            _ => Err(MembershipChangeError::WouldLoseQuorum {
                needed,
                voters,
                unreachable: unreachable.join(", "),
            }),
        }
    }

    /// The next membership, in which a member that has caught up votes.
    pub fn with_promoted(&self, node: &NodeId) -> Self {
        self.with_edited(node, |member| member.stage = RaftMemberStage::Voting)
    }

    /// The next membership, without a member that has left.
    pub fn without(&self, node: &NodeId) -> Self {
        let mut next = self.successor();
        next.members.retain(|member| member.node != *node);
        next
    }

    fn check_addresses(&self, node: &NodeId, new: Addresses) -> Result<(), MembershipChangeError> {
        for address in std::iter::once(new.address).chain(new.partner_address) {
            let ip = address.ip();
            if address.port() == 0 || ip.is_unspecified() || ip.is_multicast() {
                return Err(MembershipChangeError::BadAddress(address));
            }
            let owner = self.iter().find(|other| {
                other.node != *node
                    && (other.address == address || other.partner_address == Some(address))
            });
            if let Some(owner) = owner {
                return Err(MembershipChangeError::AddressTaken(
                    address,
                    owner.node.clone(),
                ));
            }
        }
        Ok(())
    }

    fn with_edited(&self, node: &NodeId, edit: impl FnOnce(&mut RaftMember)) -> Self {
        let mut next = self.successor();
        if let Some(member) = next.members.iter_mut().find(|member| member.node == *node) {
            edit(&mut member.0);
        }
        next
    }

    fn successor(&self) -> Self {
        Self {
            version: self.version + 1,
            ..self.clone()
        }
    }
}

impl ReplicatedState {
    /// The site's controllers, unless they are still those of the configuration files.
    pub fn members(&self) -> Option<&RaftMembership> {
        self.config.members.as_deref()
    }

    pub(crate) fn set_members(
        &mut self,
        journal: &mut ApplyJournal,
        new: &Extensible<RaftMembership>,
    ) -> Result<(), CommandRejection> {
        let version = self.members().map_or(0, |old| old.version);
        if (new.life_number, new.version) != (self.life_number(), version + 1) {
            return Err(CommandRejection::MembersChanged);
        }

        let before = self
            .members()
            .map(RaftMembership::nodes)
            .unwrap_or_default();
        for node in before.iter().filter(|node| new.get(node).is_none()) {
            self.close_orphans(journal, node, u64::MAX)?;
            // Whatever the removed controller still proposes is refused.
            journal.save(self.cluster.proposer_sessions.readmit(node));
            self.cluster.forget_program(journal, node);
        }
        journal.save(&RaftMembershipRow(new.clone()));
        self.config.members = Some(new.clone());
        self.raise_level(journal, &new.nodes());
        Ok(())
    }
}

impl WireMessage for RaftMembershipRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 42;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for RaftMembershipRow {
    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        if let Some(members) = &state.config.members {
            visit(&Self(members.clone()));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.members = Some(self.0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::journal::CommandReply;
    use crate::command::Command;
    use crate::fixture::{apply, create_key, name, open_turn};

    fn add(port: usize) -> MembershipChange {
        MembershipChange::Add(Addresses {
            address: name(&format!("127.0.0.1:{port}")),
            partner_address: None,
        })
    }

    /// The first stored list, with voters from `c1` on.
    fn voters(count: usize) -> RaftMembership {
        let mut list = RaftMembership {
            life_number: 1,
            version: 0,
            last_id: 0,
            members: Vec::new(),
        };
        for number in 1..=count {
            let node = name(&format!("c{number}"));
            list = list
                .with_change(&node, add(number))
                .unwrap()
                .with_promoted(&node);
        }
        RaftMembership { version: 1, ..list }
    }

    fn set(state: &mut ReplicatedState, list: RaftMembership) -> CommandReply {
        apply(state, vec![Command::SetMembers(Extensible(list))])
            .replies
            .remove(0)
    }

    #[test]
    fn of_two_changes_to_one_list_only_the_first_counts() {
        let mut state = ReplicatedState::new(name("east"));
        let list = voters(3);
        assert_eq!(set(&mut state, list.clone()), CommandReply::Done);
        let removal = |node| {
            list.with_change(&name(node), MembershipChange::Remove)
                .unwrap()
        };
        assert_eq!(set(&mut state, removal("c2")), CommandReply::Done);
        assert_eq!(
            set(&mut state, removal("c3")),
            CommandReply::Rejected(CommandRejection::MembersChanged)
        );
        let again = state
            .members()
            .unwrap()
            .with_change(&name("c3"), MembershipChange::Remove);
        assert_eq!(again, Err(MembershipChangeError::StillLeaving(name("c2"))));
    }

    #[test]
    fn a_member_that_has_left_has_no_open_turns_and_proposes_nothing() {
        let mut state = ReplicatedState::new(name("east"));
        let list = voters(3);
        set(&mut state, list.clone());
        apply(&mut state, vec![create_key("k"), open_turn(1, "k", 1)]);
        assert_eq!(state.open_turn_count(), 1);
        set(&mut state, list.without(&name("c1")));
        assert_eq!(state.open_turn_count(), 0);
        assert!(apply(&mut state, vec![create_key("late")]).is_ignored);
    }

    #[test]
    fn a_full_site_refuses_another_controller() {
        assert_eq!(
            voters(MAX_CONTROLLERS).with_change(&name("more"), add(99)),
            Err(MembershipChangeError::TooManyControllers)
        );
    }
}
