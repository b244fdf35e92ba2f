//! The cluster's feature level: what the programs of all its controllers understand.
//!
//! While a site is upgraded, its controllers run two versions, and a newer one may already lead. A
//! command that the older ones do not know would stop them, so every command belongs to a level,
//! and no controller proposes one above the group's. Each controller reports the level that it
//! agrees to (`izar_cluster::upgrade`), and the group's level rises to the lowest of them. It never falls:
//! from then on, an older program refuses to start. Pure.

use std::collections::BTreeMap;

use izar_common::id::NodeId;
use izar_common::wire::Wire;
use izar_common::wire::level::THIRD;
pub use izar_common::wire::level::{FIRST, NEWEST};
use serde::{Deserialize, Serialize};

use super::Cluster;
pub use crate::base::head::Program;
use crate::base::journal::Step;
use crate::base::rows::{self, Replicated};
use crate::{Event, State};

/// The program that one controller runs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Running {
    node: NodeId,
    program: Program,
}

impl Cluster {
    pub(super) fn forget_program(&mut self, step: &mut Step, node: &NodeId) {
        if let Some((node, program)) = self.programs.remove_entry(node) {
            step.delete(&Running { node, program });
        }
    }
}

impl Wire for Running {
    const TYPE: u16 = rows::FIRST_TYPE + 14;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Running {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.node.as_str()
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        for (node, program) in &state.cluster.programs {
            visit(&Self {
                node: node.clone(),
                program: program.clone(),
            });
        }
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.cluster.programs.insert(self.node, self.program);
        Ok(())
    }
}

impl State {
    /// The program of each controller, as last reported.
    pub fn programs(&self) -> &BTreeMap<NodeId, Program> {
        &self.cluster.programs
    }

    /// Records what a controller runs; `members` are all controllers of the site.
    pub(crate) fn report_program(
        &mut self,
        step: &mut Step,
        node: &NodeId,
        program: &Program,
        members: &[NodeId],
    ) {
        self.cluster.programs.insert(node.clone(), program.clone());
        step.save(&Running {
            node: node.clone(),
            program: program.clone(),
        });
        self.end_usage_gap(step);
        // The reporter may not have known the newest member.
        let replicated = self.members().map(|list| list.nodes());
        self.raise_level(step, replicated.as_deref().unwrap_or(members));
    }

    /// Raises the level to the highest that all `members` agree to.
    pub(super) fn raise_level(&mut self, step: &mut Step, members: &[NodeId]) {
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
            if self.head.level < THIRD && level >= THIRD {
                self.begin_last_uses(step);
                if let Some(day) = self.dropped_through() {
                    self.note_dropped_through(step, day);
                }
            }
            self.head.level = level;
            self.audit(step, Event::LevelRaised { level });
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_common::clock::Hlc;

    use super::*;
    use crate::command::{Batch, Command};
    use crate::turns::Origin;

    fn report(state: &mut State, node: &str, level: u16) {
        let members = ["c1", "c2", "c3"].map(|id| id.parse().unwrap()).to_vec();
        let program = Program {
            version: format!("0.{level}.0"),
            level,
        };
        let origin = Origin {
            node: node.parse().unwrap(),
            incarnation: state.applied() + 1,
        };
        let commands = vec![Command::ReportProgram { program, members }];
        let batch = Batch {
            origin,
            seq: 1,
            floor: 1,
            at: Hlc::default(),
            commands,
        };
        state.apply(state.applied() + 1, &batch);
    }

    #[test]
    fn the_level_rises_when_all_members_can_and_never_falls() {
        let mut state = State::new("east".parse().unwrap());
        let later = NEWEST + 1;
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
        let error = State::from_rows("east".parse().unwrap(), state.applied(), rows)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&format!("feature level {later}"))
                && error.contains("install the version"),
            "{error}"
        );
    }

    #[test]
    fn in_a_new_life_every_controller_reports_its_program_again() {
        let mut state = State::new("east".parse().unwrap());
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
