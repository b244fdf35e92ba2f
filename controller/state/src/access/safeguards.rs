//! Rules for administrators that hold in the whole cluster. `control/separation` enforces them.
//!
//! They are a row, not a setting of each controller, so that a restored cluster keeps the rules that it
//! had. A cluster of the first release has no such row.

use izar_common::wire::{Tagged, Wire, level};
use serde::{Deserialize, Serialize};

use crate::base::journal::Step;
use crate::base::rows::{self, Replicated};
use crate::{Config, State};

/// The rules. The default is the behaviour of the first release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Safeguards {
    /// No single role can get a key that reads a project's data.
    pub separation: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Stored(Tagged<Safeguards>);

impl Safeguards {
    /// The feature level that a reader needs. A field of a later release raises it when it is set.
    pub fn level(&self) -> u16 {
        let Self { separation: _ } = self;
        level::SECOND
    }
}

impl Config {
    pub(crate) fn store_safeguards(&mut self, step: &mut Step, new: Tagged<Safeguards>) {
        step.save(&Stored(new.clone()));
        self.safeguards = Some(new);
    }
}

impl Wire for Stored {
    const TYPE: u16 = rows::FIRST_TYPE + 36;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Stored {
    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        if let Some(safeguards) = &state.config.safeguards {
            visit(&Self(safeguards.clone()));
        }
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.safeguards = Some(self.0);
        Ok(())
    }
}
