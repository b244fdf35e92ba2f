//! Which list of members a controller starts with: the state's, a newer one that it has heard of, or the
//! one in its configuration.
//!
//! The newest list only says whom to talk to. Votes are always counted by the state's (`node/changes`).

use std::io::ErrorKind;

use anyhow::{Context, ensure};
use izar_common::wire::Tagged;
use izar_state::State;
use izar_state::cluster::level::FIRST;
use izar_state::cluster::members::{Controller, Membership, Stage};

use super::{Member, Options};

/// The newest list that this controller has heard of, in its data directory.
pub const FILE: &str = "members.json";

/// What a controller knows about the members when it starts.
#[derive(Debug)]
pub struct Roster {
    pub me: u64,
    pub newest: Membership,
    /// Whether the configuration names every member that the site began with.
    pub has_founders: bool,
}

impl Roster {
    /// `founders` are the ids that the state was created with. They vote until the first change.
    pub fn open(options: &Options, state: &State, founders: &[u64]) -> anyhow::Result<Self> {
        let mut configured = configured(&options.members, state.incarnation());
        let ids = Vec::from_iter(configured.voters());
        let mismatch = format!(
            "the group has the members {founders:?}, but the configuration names {ids:?}; restore the list, and use izar controllers to change it"
        );
        // From the second level on, the file may already show a change that this member has missed.
        ensure!(state.level() > FIRST || ids == founders, "{mismatch}");
        configured.members.retain(|one| founders.contains(&one.id));

        let node = &options.node;
        let me = match state.members() {
            Some(list) => list.get(node).with_context(|| removal(options))?.id,
            None => configured.get(node).context(mismatch)?.id,
        };
        let applied = state.members().unwrap_or(&configured);
        let newest = saved(options)?
            .filter(|heard| heard.life == applied.life && heard.version > applied.version)
            .unwrap_or_else(|| applied.clone());
        ensure!(newest.by_id(me).is_some(), removal(options));
        Ok(Self {
            me,
            newest,
            has_founders: configured.members.len() == founders.len(),
        })
    }
}

/// The list before the first change.
pub fn configured(members: &[Member], life: u64) -> Membership {
    let voter = |member: &Member| {
        Tagged(Controller {
            id: member.id,
            node: member.node.clone(),
            address: member.address,
            partner_address: None,
            stage: Stage::Voting,
        })
    };
    Membership {
        life,
        version: 0,
        last_id: members.iter().map(|member| member.id).max().unwrap_or(0),
        members: members.iter().map(voter).collect(),
    }
}

/// Reads [`FILE`].
pub fn saved(options: &Options) -> anyhow::Result<Option<Membership>> {
    let path = options.data_dir.join(FILE);
    let read = || match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        bytes => anyhow::Ok(Some(serde_json::from_slice(&bytes?)?)),
    };
    read().with_context(|| format!("read {} (if it is damaged, move it away)", path.display()))
}

/// Why a removed controller does not serve.
pub fn removal(options: &Options) -> String {
    format!(
        "controller {} was removed from site {}; erasures no longer reach {}, so delete it; to return, start without it after izar controllers add",
        options.node,
        options.site,
        options.data_dir.display()
    )
}

impl From<&Controller> for Member {
    fn from(member: &Controller) -> Self {
        Self {
            id: member.id,
            node: member.node.clone(),
            address: member.address,
        }
    }
}
