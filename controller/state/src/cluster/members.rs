//! The controllers of a site, and the rules for changing them. Pure.
//!
//! Until the first change there is no row, and the configuration files name the members. A new life
//! begins without one too, because a restore may use other servers.
//!
//! A controller is first a member without a vote, then with one, then without one again. Each step is
//! an entry of its own, so any two successive majorities overlap. The proposer computes the next list,
//! and the state takes it only if nothing has changed meanwhile.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use izar_common::id::NodeId;
use izar_common::wire::peer::Controllers;
use izar_common::wire::{Tagged, Wire};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::base::rows::{self, Replicated};

/// Controllers of a site: five, and room to add new servers before old ones are removed.
pub const LIMIT: usize = 7;

/// The controllers of a site at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub life: u64,
    /// Counts the changes in this life. 0 is the list in the configuration files.
    pub version: u64,
    /// The highest id so far. None is used twice.
    pub last_id: u64,
    pub members: Vec<Tagged<Controller>>,
}

/// One member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Controller {
    /// Raft's number for it.
    pub id: u64,
    pub node: NodeId,
    /// Where controllers and agents of its site reach it.
    pub address: SocketAddr,
    /// Where the other site reaches it, if not at the same IP address and the usual port.
    pub partner_address: Option<SocketAddr>,
    pub stage: Stage,
}

/// Whether a member votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "state.members.Stage")]
pub enum Stage {
    /// It copies the state, and does not vote yet.
    Joining,
    Voting,
    /// It finishes its requests, and no longer votes.
    Leaving,
}

/// Where a controller is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "state.members.Addresses")]
pub struct Addresses {
    /// Its QUIC address, for the controllers and agents of its site.
    pub address: SocketAddr,
    /// Its address for the other site. Default: the same IP address, with the port of `partner.listen`.
    #[serde(default)]
    pub partner_address: Option<SocketAddr>,
}

/// What an operator asks for one controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Add(Addresses),
    Move(Addresses),
    Remove,
}

/// Why a change is not proposed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("there is no controller {0}; see izar controllers list")]
    Unknown(NodeId),
    #[error("controller {0} already exists")]
    NameTaken(NodeId),
    #[error("{0} is already an address of controller {1}")]
    AddressTaken(SocketAddr, NodeId),
    #[error("{0} cannot be dialled; give the controller's own IP address and port")]
    BadAddress(SocketAddr),
    #[error("a site can have at most {LIMIT} controllers")]
    Full,
    #[error("{0} is still joining, and controllers change one at a time; start it, or remove it")]
    Joining(NodeId),
    #[error("{0} is still leaving, and controllers change one at a time; retry when it has left")]
    Leaving(NodeId),
    #[error("{0} is the site's only voting controller")]
    Last(NodeId),
    #[error(
        "a new controller needs all others, and there is no answer from {0}; start or remove them first"
    )]
    Silent(String),
    #[error(
        "the site would lose its majority: it would need {needed} of {voters} controllers, and could not count on {silent}"
    )]
    Majority {
        needed: usize,
        voters: usize,
        silent: String,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Stored(Tagged<Membership>);

impl Membership {
    pub fn iter(&self) -> impl Iterator<Item = &Controller> {
        self.members.iter().map(|member| &member.0)
    }

    pub fn get(&self, node: &NodeId) -> Option<&Controller> {
        self.iter().find(|member| member.node == *node)
    }

    pub fn by_id(&self, id: u64) -> Option<&Controller> {
        self.iter().find(|member| member.id == id)
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        self.iter().map(|member| member.node.clone()).collect()
    }

    /// The members at one stage.
    pub fn at(&self, stage: Stage) -> impl Iterator<Item = &Controller> {
        self.iter().filter(move |member| member.stage == stage)
    }

    pub fn voters(&self) -> BTreeSet<u64> {
        self.at(Stage::Voting).map(|member| member.id).collect()
    }

    /// The list for agents or the other site, with the address that they use for each member.
    pub fn published(&self, address: impl Fn(&Controller) -> SocketAddr) -> Controllers {
        let entry = |member: &Controller| (member.node.clone(), address(member));
        Controllers {
            life: self.life,
            version: self.version,
            addresses: self.iter().map(entry).collect(),
        }
    }

    /// The next list, after an operator's change.
    pub fn changed(&self, node: &NodeId, change: Change) -> Result<Self, Refusal> {
        match (self.get(node), change) {
            (Some(_), Change::Add(_)) => return Err(Refusal::NameTaken(node.clone())),
            (None, Change::Move(_) | Change::Remove) => return Err(Refusal::Unknown(node.clone())),
            _ => {}
        }
        if let Some(other) = self.at(Stage::Leaving).next() {
            return Err(Refusal::Leaving(other.node.clone()));
        }
        if let Some(other) = self.at(Stage::Joining).find(|other| other.node != *node) {
            return Err(Refusal::Joining(other.node.clone()));
        }

        match change {
            Change::Add(_) if self.members.len() >= LIMIT => Err(Refusal::Full),
            Change::Add(at) => {
                self.check_addresses(node, at)?;
                let mut next = self.successor();
                next.last_id += 1;
                next.members.push(Tagged(Controller {
                    id: next.last_id,
                    node: node.clone(),
                    address: at.address,
                    partner_address: at.partner_address,
                    stage: Stage::Joining,
                }));
                Ok(next)
            }
            Change::Move(to) => {
                self.check_addresses(node, to)?;
                Ok(self.edited(node, |member| {
                    member.address = to.address;
                    member.partner_address = to.partner_address;
                }))
            }
            Change::Remove if self.at(Stage::Voting).all(|voter| voter.node == *node) => {
                Err(Refusal::Last(node.clone()))
            }
            Change::Remove => Ok(self.edited(node, |member| member.stage = Stage::Leaving)),
        }
    }

    /// Checks that the site can work with this list, which is the result of a change. `answering` are the
    /// members that answer at their addresses in it.
    pub fn check_reachable(
        &self,
        node: &NodeId,
        change: Change,
        answering: &BTreeSet<NodeId>,
    ) -> Result<(), Refusal> {
        let silent: Vec<&str> = self
            .at(Stage::Voting)
            .filter(|voter| !answering.contains(&voter.node))
            .map(|voter| voter.node.as_str())
            .collect();
        let voters = self.voters().len();
        let needed = voters / 2 + 1;
        match change {
            Change::Add(_) if !silent.is_empty() => Err(Refusal::Silent(silent.join(", "))),
            // It has moved already, or no vote crosses the network.
            Change::Move(_) if answering.contains(node) || voters == 1 => Ok(()),
            _ if voters - silent.len() >= needed => Ok(()),
            _ => Err(Refusal::Majority {
                needed,
                voters,
                silent: silent.join(", "),
            }),
        }
    }

    /// The next list, in which a member that has caught up votes.
    pub fn promoted(&self, node: &NodeId) -> Self {
        self.edited(node, |member| member.stage = Stage::Voting)
    }

    /// The next list, without a member that has left.
    pub fn without(&self, node: &NodeId) -> Self {
        let mut next = self.successor();
        next.members.retain(|member| member.node != *node);
        next
    }

    fn check_addresses(&self, node: &NodeId, new: Addresses) -> Result<(), Refusal> {
        for address in std::iter::once(new.address).chain(new.partner_address) {
            let ip = address.ip();
            if address.port() == 0 || ip.is_unspecified() || ip.is_multicast() {
                return Err(Refusal::BadAddress(address));
            }
            let owner = self.iter().find(|other| {
                other.node != *node
                    && (other.address == address || other.partner_address == Some(address))
            });
            if let Some(owner) = owner {
                return Err(Refusal::AddressTaken(address, owner.node.clone()));
            }
        }
        Ok(())
    }

    fn edited(&self, node: &NodeId, edit: impl FnOnce(&mut Controller)) -> Self {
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

impl State {
    /// The site's controllers, unless they are still those of the configuration files.
    pub fn members(&self) -> Option<&Membership> {
        self.config.members.as_deref()
    }

    pub(crate) fn set_members(
        &mut self,
        step: &mut Step,
        new: &Tagged<Membership>,
    ) -> Result<(), Rejection> {
        let version = self.members().map_or(0, |old| old.version);
        if (new.life, new.version) != (self.incarnation(), version + 1) {
            return Err(Rejection::MembersChanged);
        }

        let before = self.members().map(Membership::nodes).unwrap_or_default();
        for node in before.iter().filter(|node| new.get(node).is_none()) {
            self.close_orphans(step, node, u64::MAX)?;
            // Whatever it still proposes is refused.
            step.save(self.cluster.origins.readmit(node));
            self.cluster.forget_program(step, node);
        }
        step.save(&Stored(new.clone()));
        self.config.members = Some(new.clone());
        self.raise_level(step, &new.nodes());
        Ok(())
    }
}

impl Wire for Stored {
    const TYPE: u16 = rows::FIRST_TYPE + 42;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Stored {
    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        if let Some(members) = &state.config.members {
            visit(&Self(members.clone()));
        }
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.members = Some(self.0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::journal::Reply;
    use crate::command::Command;
    use crate::fixture::{apply, key, name, open};

    fn add(port: usize) -> Change {
        Change::Add(Addresses {
            address: name(&format!("127.0.0.1:{port}")),
            partner_address: None,
        })
    }

    /// The first stored list, with voters from `c1` on.
    fn voters(count: usize) -> Membership {
        let mut list = Membership {
            life: 1,
            version: 0,
            last_id: 0,
            members: Vec::new(),
        };
        for number in 1..=count {
            let node = name(&format!("c{number}"));
            list = list.changed(&node, add(number)).unwrap().promoted(&node);
        }
        Membership { version: 1, ..list }
    }

    fn set(state: &mut State, list: Membership) -> Reply {
        apply(state, vec![Command::SetMembers(Tagged(list))])
            .replies
            .remove(0)
    }

    #[test]
    fn of_two_changes_to_one_list_only_the_first_counts() {
        let (mut state, list) = (State::new(name("east")), voters(3));
        assert_eq!(set(&mut state, list.clone()), Reply::Done);
        let removal = |node| list.changed(&name(node), Change::Remove).unwrap();
        assert_eq!(set(&mut state, removal("c2")), Reply::Done);
        assert_eq!(
            set(&mut state, removal("c3")),
            Reply::Rejected(Rejection::MembersChanged)
        );
        let again = state
            .members()
            .unwrap()
            .changed(&name("c3"), Change::Remove);
        assert_eq!(again, Err(Refusal::Leaving(name("c2"))));
    }

    #[test]
    fn a_member_that_has_left_has_no_open_turns_and_proposes_nothing() {
        let (mut state, list) = (State::new(name("east")), voters(3));
        set(&mut state, list.clone());
        apply(&mut state, vec![key("k"), open(1, "k", 1)]);
        assert_eq!(state.open_turns(), 1);
        set(&mut state, list.without(&name("c1")));
        assert_eq!(state.open_turns(), 0);
        assert!(apply(&mut state, vec![key("late")]).ignored);
    }

    #[test]
    fn a_full_site_refuses_another_controller() {
        assert_eq!(
            voters(LIMIT).changed(&name("more"), add(99)),
            Err(Refusal::Full)
        );
    }
}
