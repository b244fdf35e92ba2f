//! The cluster's feature level: what the programs of all its controllers understand.
//!
//! While a site is upgraded, its controllers run two versions, and a newer one may already lead. A
//! command that the older ones do not know would stop them, so every command belongs to a level,
//! and no controller proposes one above the group's. Each controller reports the level that it
//! agrees to (`izar_cluster::upgrade`), and the group's level rises to the lowest of them. It never falls:
//! from then on, an older program refuses to start.
//!
//! Stored data can be at any level, and a new site begins at the first, so that its log replays as it always has.
//! Before a site serves, it rises to `OLDEST_SERVED_LEVEL`. So code outside of this crate never meets a lower one. Pure.

use std::collections::BTreeMap;

use izar_common::id::NodeId;
use izar_common::wire::WireMessage;
pub use izar_common::wire::level::{FEATURE_LEVEL_1, NEWEST_FEATURE_LEVEL};
use izar_common::wire::level::{FEATURE_LEVEL_3, OLDEST_SERVED_LEVEL};
use serde::{Deserialize, Serialize};

use super::LocalSiteOperationalState;
pub use crate::base::head::ProgramVersion;
use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// The program version that one controller runs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProgramVersionRow {
    node: NodeId,
    program: ProgramVersion,
}

impl LocalSiteOperationalState {
    pub(super) fn forget_program(&mut self, journal: &mut ApplyJournal, node: &NodeId) {
        if let Some((node, program)) = self.programs.remove_entry(node) {
            journal.delete(&ProgramVersionRow { node, program });
        }
    }
}

impl WireMessage for ProgramVersionRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 14;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ProgramVersionRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.node.as_str()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for (node, program) in &state.cluster.programs {
            visit(&Self {
                node: node.clone(),
                program: program.clone(),
            });
        }
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.cluster.programs.insert(self.node, self.program);
        Ok(())
    }
}

impl ReplicatedState {
    /// The program of each controller, as last reported.
    pub fn programs(&self) -> &BTreeMap<NodeId, ProgramVersion> {
        &self.cluster.programs
    }

    /// Whether this site, and what it knows of its partner, have reached the level at which a site serves.
    pub fn is_at_served_level(&self) -> bool {
        self.shared_feature_level() >= OLDEST_SERVED_LEVEL
    }

    /// Records what a controller runs; `members` are all controllers of the site.
    pub(crate) fn report_program(
        &mut self,
        journal: &mut ApplyJournal,
        node: &NodeId,
        program: &ProgramVersion,
        members: &[NodeId],
    ) {
        self.cluster.programs.insert(node.clone(), program.clone());
        journal.save(&ProgramVersionRow {
            node: node.clone(),
            program: program.clone(),
        });
        self.end_usage_gap(journal);
        // The reporter may not have known the newest member.
        let replicated_members = self.members().map(|list| list.nodes());
        self.raise_level(journal, replicated_members.as_deref().unwrap_or(members));
    }

    /// Raises the level to the highest that all `members` agree to.
    pub(super) fn raise_level(&mut self, journal: &mut ApplyJournal, members: &[NodeId]) {
        let lowest = members
            .iter()
            .map(|member| {
                self.cluster
                    .programs
                    .get(member)
                    .map_or(0, |program| program.level)
            })
            .min();
        let level = lowest.unwrap_or(0);
        if level > self.head.level {
            if self.head.level < FEATURE_LEVEL_3 && level >= FEATURE_LEVEL_3 {
                self.init_last_uses(journal);
                if let Some(day) = self.usage_dropped_through() {
                    self.record_dropped_through(journal, day);
                }
            }
            self.head.level = level;
            self.share_revocations(journal);
            self.audit(journal, AuditEvent::LevelRaised { level });
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_common::clock::Hlc;

    use super::*;
    use crate::command::{Command, CommandBatch};
    use crate::turns::ControllerIncarnation;

    fn report(state: &mut ReplicatedState, node: &str, level: u16) {
        let members = ["c1", "c2", "c3"].map(|id| id.parse().unwrap()).to_vec();
        let program = ProgramVersion {
            version: format!("0.{level}.0"),
            level,
        };
        apply(state, node, Command::ReportProgram { program, members });
    }

    fn apply(state: &mut ReplicatedState, node: &str, command: Command) {
        let origin = ControllerIncarnation {
            node: node.parse().unwrap(),
            incarnation: state.applied_index() + 1,
        };
        let commands = vec![command];
        let batch = CommandBatch {
            origin,
            seq: 1,
            oldest_in_flight_seq: 1,
            proposed_at: Hlc::default(),
            commands,
        };
        state.apply(state.applied_index() + 1, &batch);
    }

    #[test]
    fn the_level_rises_when_all_members_can_and_never_falls() {
        let mut state = ReplicatedState::new("east".parse().unwrap());
        let later = NEWEST_FEATURE_LEVEL + 1;
        let mut levels = Vec::new();
        for (node, level) in [
            ("c1", 3),
            ("c2", 2),
            ("c2", later),
            ("c3", 1),
            ("c3", 2),
            ("c1", 1),
            ("c3", later),
            ("c1", later + 1),
        ] {
            report(&mut state, node, level);
            levels.push(state.level());
        }
        assert_eq!(levels, [1, 1, 1, 1, 2, 2, 2, later]);
        let rows = state.rows().map(|row| row.value);
        // These are rows of a later version than this one.
        let error =
            ReplicatedState::from_rows("east".parse().unwrap(), state.applied_index(), rows)
                .unwrap_err()
                .to_string();
        assert!(
            error.contains(&format!("feature level {later}"))
                && error.contains("install the version"),
            "{error}"
        );
    }

    #[test]
    fn one_controller_brings_a_restored_site_and_its_partner_to_the_served_level() {
        let mut state = ReplicatedState::new("east".parse().unwrap());
        state.expect_partner(&"west".parse().unwrap());
        state.begin_life(2);
        // The others hold the level, or are down.
        report(&mut state, "c2", 1);
        for _ in 0..2 {
            assert!(!state.is_at_served_level());
            let step = state.next_step_to_served_level(&"c1".parse().unwrap());
            apply(&mut state, "c1", step.unwrap());
        }
        assert_eq!(state.level(), OLDEST_SERVED_LEVEL);
        assert_eq!(state.shared_feature_level(), OLDEST_SERVED_LEVEL);
        assert!(
            state
                .next_step_to_served_level(&"c2".parse().unwrap())
                .is_none()
        );
    }

    #[test]
    fn in_a_new_life_every_controller_reports_its_program_again() {
        let mut state = ReplicatedState::new("east".parse().unwrap());
        report(&mut state, "c1", 2);
        report(&mut state, "c2", 2);
        state.begin_life(2);
        report(&mut state, "c3", 2);
        assert_eq!(
            (state.level(), state.programs().len()),
            (1, 1),
            "other programs may run there now"
        );
    }
}
