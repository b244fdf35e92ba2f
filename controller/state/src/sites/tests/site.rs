//! One simulated site: its state, its disk and its backups.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use izar_common::clock::Hlc;
use izar_common::id::SiteId;
use rand::prelude::*;

use super::invariants::Fact;
use crate::base::journal::CommandReply;
use crate::base::names::SiteLife;
use crate::base::text::{SealedTextChange, SealedTextId};
use crate::base::trail;
use crate::command::{Command, CommandBatch};
use crate::turns::{ControllerIncarnation, TurnOpening};
use crate::{AuditEvent, ReplicatedConfig, ReplicatedState};

pub struct Site {
    pub state: ReplicatedState,
    pub config: ReplicatedConfig,
    pub disk: Disk,
    /// The error of its clock.
    pub ahead_ms: i64,
    /// What it has done but not reported as replicated, with the last audit record at that time.
    pub unconfirmed: Vec<(Fact, u64)>,
    pub running: Vec<TurnOpening>,
    /// Whether its last command woke the link to the partner.
    pub has_woken_link: bool,
    backups: Vec<Disk>,
}

#[derive(Clone, Default)]
pub struct Disk {
    /// Built only from the changes that `apply` reports.
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The time and the frame of each of its own records.
    pub trail: Vec<(u64, Vec<u8>)>,
    /// The frames in its envelopes.
    pub copies: BTreeMap<SiteLife, Vec<u8>>,
    pub texts: BTreeSet<SealedTextId>,
    /// Those that were erased, or have expired.
    pub former_texts: BTreeSet<SealedTextId>,
}

impl Site {
    pub fn new(name: &str) -> Self {
        let state = ReplicatedState::new(name.parse().unwrap());
        Self {
            config: state.config_snapshot(),
            disk: Disk {
                rows: rows(&state),
                ..Disk::default()
            },
            state,
            ahead_ms: 0,
            unconfirmed: Vec::new(),
            running: Vec::new(),
            has_woken_link: false,
            backups: Vec::new(),
        }
    }

    pub fn origin(&self) -> ControllerIncarnation {
        let node = "c1".parse().unwrap();
        ControllerIncarnation {
            incarnation: self.state.last_incarnation_of(&node),
            node,
        }
    }

    pub fn apply(&mut self, clock_ms: u64, command: Command) -> CommandReply {
        let index = self.state.applied_index() + 1;
        let batch = CommandBatch {
            origin: self.origin(),
            seq: index,
            oldest_in_flight_seq: index,
            proposed_at: Hlc::from_ms(clock_ms),
            commands: vec![command],
        };
        let mut applied = self.state.apply(index, &batch);
        self.has_woken_link = applied.wakes_partner_link;
        for change in applied.changes {
            match change.value {
                Some(value) => self.disk.rows.insert(change.key, value),
                None => self.disk.rows.remove(&change.key),
            };
        }
        for change in applied.text_changes {
            match change {
                SealedTextChange::Put(text) => self.disk.texts.insert(text.id),
                SealedTextChange::Erase(id) => {
                    self.disk.former_texts.insert(id);
                    self.disk.texts.remove(&id)
                }
                SealedTextChange::Expect(..) => false,
            };
        }
        self.record(&applied.audit);
        applied.replies.remove(0)
    }

    pub fn promise(&mut self, fact: Fact) {
        self.unconfirmed.push((fact, self.state.audit_seq()));
    }

    pub fn restart(&mut self) -> Result<()> {
        ensure!(
            self.state
                .rows()
                .map(|row| (row.key, row.value))
                .eq(self.disk.rows.clone()),
            "the rows on disk differ from the state"
        );
        self.load();
        Ok(())
    }

    pub fn back_up(&mut self) {
        self.backups.push(self.disk.clone());
    }

    pub fn forget_backups(&mut self) {
        self.backups.clear();
    }

    pub fn restore(&mut self, random: &mut SmallRng, partner: &SiteId) {
        let incarnation = self.state.life_number() + 1;
        self.disk = self.backups.choose(random).unwrap().clone();
        self.load();
        self.state.expect_partner(partner);
        let new_life = self.state.begin_life(incarnation);
        self.disk.rows = rows(&self.state);
        self.record(&new_life.audit);
        self.unconfirmed.clear();
        self.running.clear();
    }

    fn load(&mut self) {
        self.state = ReplicatedState::from_rows(
            self.state.site().clone(),
            self.state.applied_index(),
            self.disk.rows.values(),
        )
        .unwrap();
    }

    fn record(&mut self, records: &trail::AuditFrameBuffer) {
        for (offset, place) in records.locations() {
            let bytes = &records.bytes()[offset..place.end];
            let frame = trail::AuditRecordFrame { bytes, offset };
            if frame.is_envelope()
                && let AuditEvent::Envelope { life, frames } = frame.record().unwrap().what
            {
                self.disk.copies.entry(life).or_default().extend(frames);
            } else {
                self.disk.trail.push((place.ms, bytes.to_vec()));
            }
        }
        if self.config.applied != self.state.config_index() {
            self.config = self.state.config_snapshot();
        }
    }
}

fn rows(state: &ReplicatedState) -> BTreeMap<Vec<u8>, Vec<u8>> {
    state.rows().map(|row| (row.key, row.value)).collect()
}
