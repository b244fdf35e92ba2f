//! Chooses the membership that a controller starts with: the state's, a newer one from gossip, or the one in its
//! configuration file.
//!
//! The newest membership only says whom to talk to. Votes are always counted by the state's (`node/conf_change`).

use std::io::ErrorKind;

use anyhow::{Context, ensure};
use izar_common::wire::Extensible;
use izar_state::ReplicatedState;
use izar_state::cluster::members::{RaftMember, RaftMemberStage, RaftMembership};

use super::{RaftOptions, RaftPeer};

/// The file in the data directory with the newest membership that this controller knows.
pub const MEMBERSHIP_FILE: &str = "members.json";

/// What a controller knows about the members when it starts.
#[derive(Debug)]
pub struct StartupMembership {
    pub own_id: u64,
    pub newest: RaftMembership,
    /// Whether the configuration names every member that the site began with.
    pub has_all_initial_members: bool,
}

impl StartupMembership {
    /// `initial_voters` are the ids that the state was created with. They vote until the first conf change.
    pub fn open(
        options: &RaftOptions,
        state: &ReplicatedState,
        initial_voters: &[u64],
    ) -> anyhow::Result<Self> {
        let mut configured = configured_membership(&options.members, state.life_number());
        let configured_ids = Vec::from_iter(configured.voters());
        let mismatch = format!(
            "the group has the members {initial_voters:?}, but the configuration names {configured_ids:?}; restore the list, and use izar controllers to change it"
        );
        // The configuration file may already show a change that this member has missed.
        configured
            .members
            .retain(|member| initial_voters.contains(&member.id));

        let node = &options.node;
        let own_id = match state.members() {
            Some(membership) => {
                membership
                    .get(node)
                    .with_context(|| removal_message(options))?
                    .id
            }
            None => configured.get(node).context(mismatch)?.id,
        };
        let applied_membership = state.members().unwrap_or(&configured);
        let newest = load_saved(options)?
            .filter(|gossiped| {
                gossiped.life_number == applied_membership.life_number
                    && gossiped.version > applied_membership.version
            })
            .unwrap_or_else(|| applied_membership.clone());
        ensure!(newest.by_id(own_id).is_some(), removal_message(options));
        Ok(Self {
            own_id,
            newest,
            has_all_initial_members: configured.members.len() == initial_voters.len(),
        })
    }
}

/// The membership before the first conf change.
pub fn configured_membership(members: &[RaftPeer], life_number: u64) -> RaftMembership {
    let voter = |member: &RaftPeer| {
        Extensible(RaftMember {
            id: member.id,
            node: member.node.clone(),
            address: member.address,
            partner_address: None,
            stage: RaftMemberStage::Voting,
        })
    };
    RaftMembership {
        life_number,
        version: 0,
        last_id: members.iter().map(|member| member.id).max().unwrap_or(0),
        members: members.iter().map(voter).collect(),
    }
}

/// Reads [`MEMBERSHIP_FILE`].
pub fn load_saved(options: &RaftOptions) -> anyhow::Result<Option<RaftMembership>> {
    let path = options.data_dir.join(MEMBERSHIP_FILE);
    let read = || match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        bytes => anyhow::Ok(Some(serde_json::from_slice(&bytes?)?)),
    };
    read().with_context(|| format!("read {} (if it is damaged, move it away)", path.display()))
}

/// Why a removed controller does not serve.
pub fn removal_message(options: &RaftOptions) -> String {
    format!(
        "controller {} was removed from site {}; erasures no longer reach {}, so delete it; to return, start without it after izar controllers add",
        options.node,
        options.site,
        options.data_dir.display()
    )
}

impl From<&RaftMember> for RaftPeer {
    fn from(member: &RaftMember) -> Self {
        Self {
            id: member.id,
            node: member.node.clone(),
            address: member.address,
        }
    }
}
