//! Rules for administrators that hold in the whole cluster. `control/separation` enforces them.
//!
//! They are a row, not a setting of each controller, so that a restored cluster keeps the rules that it
//! had. A cluster of the first release has no such row.

use izar_common::wire::{Extensible, WireMessage};
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};
use crate::{ReplicatedConfig, ReplicatedState};

/// The rules for administrators. The default is the behaviour of the first release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminSafeguards {
    /// Separation of duties: no single role can get a key that reads a project's data.
    pub separation: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct AdminSafeguardsRow(Extensible<AdminSafeguards>);

impl ReplicatedConfig {
    pub(crate) fn store_safeguards(
        &mut self,
        journal: &mut ApplyJournal,
        new: Extensible<AdminSafeguards>,
    ) {
        journal.save(&AdminSafeguardsRow(new.clone()));
        self.safeguards = Some(new);
    }
}

impl WireMessage for AdminSafeguardsRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 36;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for AdminSafeguardsRow {
    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        if let Some(safeguards) = &state.config.safeguards {
            visit(&Self(safeguards.clone()));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.safeguards = Some(self.0);
        Ok(())
    }
}
