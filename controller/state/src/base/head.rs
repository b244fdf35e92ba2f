//! The first row: whose state this is, its feature level, and how far the log and the audit trail have
//! come.

use std::collections::BTreeMap;

use izar_common::clock::Hlc;
use izar_common::id::SiteId;
use izar_common::wire::Wire;
use izar_common::wire::level::{self, NEWEST};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::merkle::Tree;
use super::names::Life;
use super::rows::{Error, FIRST_TYPE, LIMIT, Replicated};
use super::trail::Position;
use crate::State;

/// Counters and marks of the whole state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub site: SiteId,
    /// How often the cluster was rebuilt after losing its quorum for good; counts from 1.
    pub incarnation: u64,
    /// Turns that were closed so far; a closed turn's number is its age.
    pub closed_turns: u64,
    pub audit: Progress,
    /// Time of the last entry in the feed of changes.
    pub latest: Hlc,
    /// The latest version that was applied or merged (`state/sites/decisions`).
    pub version: Hlc,
    /// Index of the entry that last changed the configuration.
    pub config_index: u64,
    /// Index through which the log may be dropped.
    pub compacted: u64,
    /// Index through which the log must leave no trace (`state/base/text`).
    pub purged: u64,
    /// Index of the last entry that carried a text.
    pub last_text: u64,
    /// Index of the last entry that erased something.
    pub last_erasure: u64,
    /// What all controllers understand (`state/cluster/level`).
    pub level: u16,
}

/// How far the trail is written, signed and sent to syslog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub written: Tree,
    pub signed: Tree,
    pub forwarded: Position,
    /// For the copy of each life of the other site, the last record that a checkpoint in it signs.
    pub copies: BTreeMap<Life, u64>,
}

/// The version of a controller's program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.level.Program")]
pub struct Program {
    pub version: String,
    /// The highest feature level that it knows. In a report, the highest that it agrees to.
    pub level: u16,
}

impl Head {
    pub fn new(site: SiteId) -> Self {
        Self {
            site,
            incarnation: 1,
            closed_turns: 0,
            audit: Progress::default(),
            latest: Hlc::default(),
            version: Hlc::default(),
            config_index: 0,
            compacted: 0,
            purged: 0,
            last_text: 0,
            last_erasure: 0,
            level: level::FIRST,
        }
    }

    pub(crate) fn note_purged(&mut self, through: u64) {
        self.purged = self.purged.max(through);
        self.note_compacted(self.purged);
    }

    pub(crate) fn note_compacted(&mut self, through: u64) {
        self.compacted = self.compacted.max(through);
    }
}

impl Program {
    /// The program that is running here.
    pub fn own() -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            level: NEWEST,
        }
    }

    /// Returns why this program cannot be a member of a group at `level`, or `None` if it can.
    pub fn outgrown(&self, level: u16) -> Option<String> {
        let Self {
            version,
            level: known,
        } = self;
        (level > *known).then(|| {
            format!(
                "the cluster is at feature level {level}, and this program (version {version}) knows up to {known}: \
                 install the version that the other controllers run (izar status there shows it)"
            )
        })
    }
}

impl State {
    /// Number of the last audit record.
    pub fn audit_seq(&self) -> u64 {
        self.head.audit.written.size
    }

    pub fn audit_progress(&self) -> &Progress {
        &self.head.audit
    }

    /// The feature level of this site.
    pub fn level(&self) -> u16 {
        self.head.level
    }

    pub fn site(&self) -> &SiteId {
        &self.head.site
    }

    /// How often the cluster was rebuilt, from 1.
    pub fn incarnation(&self) -> u64 {
        self.head.incarnation
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Index through which the log is on every voter's disk.
    pub fn compacted(&self) -> u64 {
        self.head.compacted
    }

    /// The latest time in the feed of changes.
    pub fn latest(&self) -> Hlc {
        self.head.latest
    }

    /// Index of the entry that last changed the configuration.
    pub fn config_index(&self) -> u64 {
        self.head.config_index
    }
}

impl Wire for Head {
    const TYPE: u16 = FIRST_TYPE;
    const LIMIT: usize = LIMIT;
}

impl Replicated for Head {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        visit(&state.head);
    }
    fn load(self, state: &mut State) -> Result<(), Error> {
        if self.site != state.head.site {
            return Err(Error::Site(self.site));
        }
        // The head is loaded first: rows of a later version that follow might not even decode.
        if let Some(reason) = Program::own().outgrown(self.level) {
            return Err(Error::Level(reason));
        }
        state.head = self;
        Ok(())
    }
}
