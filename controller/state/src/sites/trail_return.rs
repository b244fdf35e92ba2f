//! Returns the audit records of ended lives to a partner that lacks them, because it was reinstalled or restored.
//!
//! The feeds carry only the trail of a running life. This file keeps, for every life, how far its records are here and
//! at the partner. They travel in order, so one number says that. They are stored in envelopes like any other copy, and
//! are never replayed: their turns are over, and their usage arrives as rows.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::wire::peer::raw_bytes;
use izar_common::wire::{Extensible, WireMessage, level};
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::names::{SenderReceiverSiteLives, SiteLife};
use crate::base::rejection::CrossSiteRejection;
use crate::base::rows::{self, ReplicatedRow};
use crate::base::trail::{self, AuditRecord, AuditRecordLeadingFields};
use crate::partner::bugs::PlantedSiteBug;
use crate::{AuditEvent, ReplicatedState};

/// An upper bound for the bytes of one life in a command.
const LIFE_IN_COMMAND_BYTES: usize = 64;

/// The commands that return trails.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TrailReturnCommand {
    Receive(Extensible<TrailReturn>),
    Acknowledge(Extensible<TrailReturnReceipt>),
    /// The last record of a copy whose end a version before 0.3.0 did not note.
    Measure(SiteLife, u64),
}

/// What a site tells its partner about all trails, with the next records that the partner lacks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrailReturn {
    pub lives: SenderReceiverSiteLives,
    pub trails: Vec<TrailExtent>,
    pub part: Option<ReturnedTrailPart>,
}

/// How far a site has the trail of a life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrailExtent {
    pub life: SiteLife,
    pub through: u64,
    /// The last record that is known to have been written.
    pub written: u64,
}

/// The records `first..=last` of an ended life.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReturnedTrailPart {
    pub life: SiteLife,
    pub first: u64,
    pub last: u64,
    pub content: ReturnedRecords,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ReturnedRecords {
    /// Compressed by `audit::compress_frames`.
    Frames(#[serde(with = "raw_bytes")] Vec<u8>),
    /// They have expired, or they are also part of another life's trail, as those in a backup are.
    Omitted,
    /// The sender never had them, or cannot read them.
    Lost,
}

/// The partner's response to a [`TrailReturn`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrailReturnReceipt {
    /// As in the message.
    pub lives: SenderReceiverSiteLives,
    pub trails: Vec<TrailExtent>,
}

/// What this site knows about the trail of one life.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifeTrail {
    life: SiteLife,
    /// The records up to here need not be sent to this site. See also [`ReplicatedState::copied_through`].
    through: u64,
    /// The first and last number of each range that was [`ReturnedRecords::Omitted`].
    omitted: Vec<(u64, u64)>,
    /// The last record that is known to have been written, and this site's own last record when it learned that.
    written: u64,
    learned_at_seq: u64,
    /// How far the partner has it. This holds only for these lives.
    acknowledged: Option<(SenderReceiverSiteLives, u64)>,
    gaps: Option<Vec<CopyGap>>,
}

/// Records that this site's copy lacks for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct CopyGap {
    first: u64,
    last: u64,
    /// This site's own record of the gap.
    recorded_at_seq: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LifeTrailRow(Extensible<LifeTrail>);

pub(super) type LifeTrailTable = BTreeMap<SiteLife, LifeTrail>;

impl TrailReturnCommand {
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::Receive(message) => message.weight(),
            Self::Acknowledge(receipt) => receipt.trails.len() * LIFE_IN_COMMAND_BYTES,
            Self::Measure(..) => 0,
        }
    }
}

impl TrailReturn {
    /// The compressed records; empty if it has none.
    pub fn frames(&self) -> &[u8] {
        match self.part.as_ref().map(|part| &part.content) {
            Some(ReturnedRecords::Frames(frames)) => frames,
            _ => &[],
        }
    }

    /// An upper bound of its size in bytes.
    pub fn weight(&self) -> usize {
        self.frames().len() + (self.trails.len() + 1) * LIFE_IN_COMMAND_BYTES
    }
}

/// For readers.
impl ReplicatedState {
    /// The trails that this site has or knows of, including its own.
    pub fn trail_extents(&self) -> Vec<TrailExtent> {
        let own_life = self.partner.as_ref().and_then(|partner| partner.own_life);
        let mut lives: BTreeSet<_> = self.sites.trails.keys().copied().collect();
        lives.extend(self.head.audit.copies.keys().copied().chain(own_life));
        let extent = |life| {
            let through = if Some(life) == own_life {
                self.audit_seq()
            } else {
                self.copied_through(life)
            };
            let written = self.sites.trails.get(&life).map_or(0, |row| row.written);
            TrailExtent {
                life,
                through,
                written: written.max(through),
            }
        };
        lives.into_iter().map(extent).collect()
    }

    /// The trails that are known to go on beyond what is here, unless those records would have expired by now.
    pub fn incomplete_trails(&self) -> Vec<TrailExtent> {
        let expired = self.last_expired_record();
        let mut extents = self.trail_extents();
        extents.retain(|extent| {
            let row = self.sites.trails.get(&extent.life);
            extent.through < extent.written && row.is_some_and(|row| row.learned_at_seq >= expired)
        });
        extents
    }

    /// How many records of ended lives are known to have been written, and have not arrived.
    pub fn awaited_record_count(&self) -> u64 {
        let running = self.partner().and_then(|partner| partner.met.last());
        let trails = self.incomplete_trails().into_iter();
        let ended = trails.filter(|trail| running != Some(&trail.life));
        ended.map(|trail| trail.written - trail.through).sum()
    }

    /// Whether the partner has records of ended lives that it is still expected to send.
    pub fn is_receiving_earlier_records(&self) -> bool {
        let Some(lives) = self.lives().filter(|_| !self.is_partner_lost()) else {
            return false;
        };
        self.incomplete_trails().iter().any(|trail| {
            trail.life != lives.to && self.returned_through(trail.life) > Some(trail.through)
        })
    }

    /// Whether a search that finds nothing may still find something at the other site.
    pub fn may_lack_earlier_records(&self) -> bool {
        self.is_catching_up() || self.awaited_record_count() > 0
    }

    /// The ranges of a life's records that never arrived, unless they would have expired by now.
    pub fn lost_records(&self, life: SiteLife) -> Vec<(u64, u64)> {
        let row = self.sites.trails.get(&life);
        let gaps = row.and_then(|row| row.gaps.as_ref()).into_iter().flatten();
        gaps.filter(|gap| gap.recorded_at_seq > self.last_expired_record())
            .map(|gap| (gap.first, gap.last))
            .collect()
    }

    /// The ranges of a life's records that this site does not need: see [`ReturnedRecords::Omitted`].
    pub fn omitted_records(&self, life: SiteLife) -> &[(u64, u64)] {
        let row = self.sites.trails.get(&life);
        row.map_or(&[], |row| &row.omitted)
    }

    /// The last record of a life that the partner's current life has acknowledged; `None` before its first receipt.
    pub fn returned_through(&self, life: SiteLife) -> Option<u64> {
        let (lives, through) = self.sites.trails.get(&life)?.acknowledged?;
        (Some(lives) == self.lives()).then_some(through)
    }

    /// For each ended life of which the partner may lack records, the first and the last of them.
    pub fn unreturned_ranges(&self) -> Vec<(SiteLife, u64, u64)> {
        let Some(lives) = self.lives() else {
            return Vec::new();
        };
        if PlantedSiteBug::EndedLivesNotReturned.is_planted() {
            return Vec::new();
        }
        let unreturned = |TrailExtent { life, through, .. }| {
            let returned = self.returned_through(life).unwrap_or(0);
            let has_ended = life != lives.from && life != lives.to;
            (has_ended && returned < through).then(|| (life, returned + 1, through))
        };
        let extents = self.trail_extents().into_iter();
        extents.filter_map(unreturned).collect()
    }

    /// How many records of ended lives the partner may lack.
    pub fn unreturned_record_count(&self) -> u64 {
        let ranges = self.unreturned_ranges().into_iter();
        ranges.fold(0, |sum, (_, first, last)| {
            sum.saturating_add(last - first + 1)
        })
    }

    /// A copy whose last record only the disk knows.
    pub fn unmeasured_life(&self) -> Option<SiteLife> {
        let mut lives = self.head.audit.copies.keys().copied();
        lives.find(|life| self.noted_copy_end(*life).is_none())
    }

    /// The last record of another life that this site has, or does not need.
    pub fn copied_through(&self, life: SiteLife) -> u64 {
        // The record of a checkpoint follows the last one that it signs.
        let checkpoint = self.head.audit.copies.get(&life).map(|signed| signed + 1);
        self.noted_copy_end(life).or(checkpoint).unwrap_or(0)
    }

    fn last_expired_record(&self) -> u64 {
        self.audit_trail_start().map_or(0, |start| start.expired)
    }

    fn noted_copy_end(&self, life: SiteLife) -> Option<u64> {
        let returned = self.sites.trails.get(&life).map(|row| row.through);
        let others = self.cluster.other_lives();
        let displaced = others.and_then(|others| others.displaced.get(&life).copied());
        let accepted = self
            .partner()
            .filter(|partner| partner.met.last() == Some(&life))
            .map(|partner| partner.trail_received);
        returned.filter(|seq| *seq > 0).max(displaced).max(accepted)
    }
}

/// For commands.
impl ReplicatedState {
    pub(super) fn apply_trail_return(
        &mut self,
        journal: &mut ApplyJournal,
        command: &TrailReturnCommand,
    ) -> Result<(), CrossSiteRejection> {
        match command {
            TrailReturnCommand::Receive(message) => {
                let lives = message.lives.reversed();
                self.note_partner_extents(journal, lives, &message.trails)?;
                match &message.part {
                    Some(part) if part.life == lives.from || part.life == lives.to => {
                        Err(CrossSiteRejection::OtherLife)
                    }
                    Some(part) => self.store_returned_part(journal, part),
                    None => Ok(()),
                }
            }
            TrailReturnCommand::Acknowledge(receipt) => {
                self.note_partner_extents(journal, receipt.lives, &receipt.trails)?;
                // Only a receipt shows that the partner has heard of this site's trails.
                self.update_life_trail(journal, receipt.lives.from, |row| {
                    row.acknowledged = Some((receipt.lives, 0));
                });
                Ok(())
            }
            TrailReturnCommand::Measure(life, last) => {
                let through = self.copied_through(*life).max(*last);
                self.update_life_trail(journal, *life, |row| row.through = through);
                Ok(())
            }
        }
    }

    /// Lets the feed of a life continue after the records that were returned while it counted as ended.
    pub(super) fn skip_returned_records(&mut self) {
        if let Some(partner) = &mut self.partner
            && let Some(life) = partner.met.last()
            && let Some(row) = self.sites.trails.get(life)
        {
            partner.trail_received = partner.trail_received.max(row.through);
        }
    }

    /// Records that the copy of a life continues without `first..=last`.
    pub(super) fn record_trail_gap(
        &mut self,
        journal: &mut ApplyJournal,
        life: SiteLife,
        first: u64,
        last: u64,
    ) {
        self.audit(journal, AuditEvent::TrailGap { life, first, last });
        if self.level() >= level::FEATURE_LEVEL_5 {
            let gap = CopyGap {
                first,
                last,
                recorded_at_seq: self.audit_seq(),
            };
            self.update_life_trail(journal, life, |row| {
                row.gaps.get_or_insert_default().push(gap);
            });
        }
    }

    fn note_partner_extents(
        &mut self,
        journal: &mut ApplyJournal,
        lives: SenderReceiverSiteLives,
        extents: &[TrailExtent],
    ) -> Result<(), CrossSiteRejection> {
        self.partner_for_lives(lives)?;
        let audit_seq = self.audit_seq();
        for extent in extents.iter().filter(|extent| extent.life != lives.from) {
            self.update_life_trail(journal, extent.life, |row| {
                // A late message only makes a part travel twice.
                row.acknowledged = Some((lives, extent.through));
                if extent.written > row.written {
                    row.written = extent.written;
                    row.learned_at_seq = audit_seq;
                }
            });
        }
        Ok(())
    }

    /// Has no effect unless the part continues this site's copy. The receipt tells the sender where that ends.
    fn store_returned_part(
        &mut self,
        journal: &mut ApplyJournal,
        part: &ReturnedTrailPart,
    ) -> Result<(), CrossSiteRejection> {
        let ReturnedTrailPart {
            life, first, last, ..
        } = *part;
        if self.unmeasured_life().is_some() {
            return Err(CrossSiteRejection::CatchingUp);
        }
        if first.checked_sub(1) != Some(self.copied_through(life)) || last < first {
            return Ok(());
        }
        match &part.content {
            ReturnedRecords::Frames(packed) => self.store_returned_frames(journal, part, packed)?,
            ReturnedRecords::Lost => self.record_trail_gap(journal, life, first, last),
            ReturnedRecords::Omitted => {}
        }
        self.update_life_trail(journal, life, |row| {
            row.through = last;
            if part.content == ReturnedRecords::Omitted {
                match row.omitted.last_mut() {
                    Some((_, end)) if *end == first - 1 => *end = last,
                    _ => row.omitted.push((first, last)),
                }
            }
        });
        Ok(())
    }

    fn store_returned_frames(
        &mut self,
        journal: &mut ApplyJournal,
        part: &ReturnedTrailPart,
        packed: &[u8],
    ) -> Result<(), CrossSiteRejection> {
        let frames = trail::decompress_frames(packed).ok();
        let (signed, frames) = frames
            .and_then(|frames| Some((last_signed_record(part, &frames)?, frames)))
            .ok_or(CrossSiteRejection::Unreadable)?;
        let life = part.life;
        let known = self.head.audit.copies.entry(life).or_default();
        *known = signed.max(*known);
        journal.output.audit.push(&AuditRecord {
            site: self.head.site.clone(),
            seq: self.audit_seq() + 1,
            at: journal.proposed_at,
            what: AuditEvent::Envelope { life, frames },
        });
        Ok(())
    }

    fn update_life_trail(
        &mut self,
        journal: &mut ApplyJournal,
        life: SiteLife,
        change: impl FnOnce(&mut LifeTrail),
    ) {
        let row = self.sites.trails.entry(life).or_default();
        row.life = life;
        change(row);
        journal.save(&LifeTrailRow(Extensible(row.clone())));
    }
}

/// The last record that a checkpoint among `frames` signs, or 0. `None` unless they are exactly the part's records.
fn last_signed_record(part: &ReturnedTrailPart, frames: &[u8]) -> Option<u64> {
    let mut expected = part.first..=part.last;
    let mut signed = 0;
    for frame in trail::frames(frames) {
        let frame = frame.ok().filter(|frame| !frame.is_envelope())?;
        let fields = AuditRecordLeadingFields::parse(frame.payload())?;
        expected.next().filter(|seq| *seq == fields.seq)?;
        if fields.event == "checkpoint"
            && let AuditEvent::Checkpoint(checkpoint) = frame.record().ok()?.what
        {
            signed = checkpoint.last;
        }
    }
    expected.is_empty().then_some(signed)
}

impl WireMessage for LifeTrailRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 64;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for LifeTrailRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.0.life.0.to_be_bytes()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for row in state.sites.trails.values() {
            visit(&Self(Extensible(row.clone())));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        let Self(Extensible(row)) = self;
        state.sites.trails.insert(row.life, row);
        Ok(())
    }
}
