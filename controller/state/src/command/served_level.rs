//! The commands that bring a new site, or one with old data, to the feature level at which it serves. Pure.

use izar_common::id::NodeId;
use izar_common::wire::level::OLDEST_SERVED_LEVEL;

use super::Command;
use crate::ReplicatedState;
use crate::cluster::level::ProgramVersion;
use crate::sites::PartnerSiteCommand;

impl ReplicatedState {
    /// What `node` can propose next for the rise.
    ///
    /// The handshake admits no controller or partner that knows less, so nobody is asked, and no hold counts. But once
    /// the site's members have been changed, `apply` waits for the report of each.
    pub fn next_step_to_served_level(&self, node: &NodeId) -> Option<Command> {
        if self.is_at_served_level() {
            return None;
        }
        if self.level() >= OLDEST_SERVED_LEVEL {
            return Some(Command::Sites(PartnerSiteCommand::Level(
                OLDEST_SERVED_LEVEL,
            )));
        }
        let reported = self.programs().get(node).map(|program| program.level);
        let waits_for_others = self.members().is_some() && reported >= Some(OLDEST_SERVED_LEVEL);
        (!waits_for_others).then(|| Command::ReportProgram {
            program: ProgramVersion {
                level: OLDEST_SERVED_LEVEL,
                ..ProgramVersion::current()
            },
            members: vec![node.clone()],
        })
    }
}
