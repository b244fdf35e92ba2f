//! Collects what goes into a backup: the state's rows and the audit trail at one index, from a
//! running or a stopped member, the texts of its models, and their weights on request.
//!
//! Rows and texts are read while they are written, so memory does not grow with their number.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use izar_admin_types::storage::Sent;
use izar_common::blob;
use izar_common::id::{ClusterId, Hash, NodeId, SiteId, TenantId};
use izar_common::seal::MasterKey;
use izar_disk::{Cut, Held, Sealed, Segment, Snapshot};
use izar_state::{State, audit};

use super::archive::{Summary, Writer};
use super::coverage::{self, TextCounts};
use super::groups::{Groups, TextSource};
use super::inventory::Inventory;
use super::models::ModelFiles;
use super::{Header, PLAIN_FORMAT, segment};
use izar_consensus::raft::rebuild::Remains;
use izar_consensus::texts::Pinned;

/// The cluster, site and controller that a backup comes from, and its time.
#[derive(Debug, Clone)]
pub struct Maker {
    pub cluster: ClusterId,
    pub site: SiteId,
    pub node: NodeId,
    pub now_ms: u64,
    /// 16 random bytes.
    pub nonce: u128,
}

/// Whose texts go into a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tenants {
    All,
    /// Tenants with storage of their own also have backups of their own (`tenant`).
    WithoutStorage,
}

/// The contents of one backup.
#[derive(Debug)]
pub struct Contents {
    /// With a snapshot, only its outline.
    state: State,
    snapshot: Option<Snapshot>,
    texts: Pinned,
    tenants: Tenants,
    segments: Vec<Segment>,
    /// Audit records that are in no segment yet; they become one.
    tail: Vec<u8>,
    files: ModelFiles,
    /// Whether sealed audit segments are only listed.
    trail_listed: bool,
    /// Keeps a running member from removing audit segments meanwhile.
    _held: Option<Held>,
}

impl Contents {
    /// The contents of a running member.
    pub(crate) fn of_snapshot(cut: Cut, snapshot: Snapshot) -> anyhow::Result<Self> {
        Ok(Self {
            state: snapshot.outline().context("read the state's rows")?,
            snapshot: Some(snapshot),
            texts: Pinned::default(),
            tenants: Tenants::All,
            segments: cut.segments,
            tail: Vec::new(),
            files: ModelFiles::default(),
            trail_listed: false,
            _held: Some(cut.held),
        })
    }

    /// The contents of a stopped member.
    pub fn of_remains(remains: Remains) -> Self {
        let Remains {
            state,
            texts,
            segments,
            tail,
            ..
        } = remains;
        Self {
            state,
            snapshot: None,
            texts: texts.pin(),
            tenants: Tenants::All,
            segments,
            tail,
            files: ModelFiles::default(),
            trail_listed: false,
            _held: None,
        }
    }

    /// Adds the texts of a running member.
    pub fn with_texts(self, texts: Pinned, tenants: Tenants) -> Self {
        Self {
            texts,
            tenants,
            ..self
        }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Lists the sealed audit segments instead of including them: they are stored or fetched
    /// separately.
    pub fn with_trail_listed(self) -> Self {
        Self {
            trail_listed: true,
            ..self
        }
    }

    /// Adds the tokenizers of the state's models, and with `weights` all of their files. `place`
    /// returns their paths.
    pub fn with_files(mut self, weights: bool, place: impl Fn(&Hash) -> PathBuf) -> Self {
        self.files = ModelFiles::find(&self.state, weights, place);
        self
    }

    /// Like `with_files`, for a running member, whose weights may be in the object store.
    pub(crate) fn with_files_of(mut self, weights: bool, store: &blob::Store) -> Self {
        self = self.with_files(weights, |hash| store.path(hash));
        self.files.add_remote(&self.state, store);
        self
    }

    /// The header of a full backup in format 1.
    pub fn header(&self, maker: &Maker, key: &MasterKey) -> Header {
        let Maker {
            cluster,
            site,
            node,
            now_ms,
            nonce,
        } = maker.clone();
        Header {
            format: PLAIN_FORMAT,
            cluster,
            site,
            node,
            incarnation: self.state.incarnation(),
            applied: self.state.applied(),
            term: 0,
            taken_ms: now_ms,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            master_key: key.fingerprint(),
            models: self.files.has_weights,
            conversations: self.state.texts().next().is_some(),
            damaged_files: self.files.damaged,
            trail_from: self.listed().next().map_or(0, |sealed| sealed.number),
            nonce: format!("{nonce:032x}"),
            base: None,
            history: self.state.history().cloned(),
        }
    }

    /// The audit segments that are only listed: all sealed ones if that was requested, otherwise
    /// those whose files this member lacks.
    fn listed(&self) -> impl Iterator<Item = &Sealed> {
        self.segments
            .iter()
            .filter_map(move |segment| self.if_listed(segment))
    }

    fn if_listed<'a>(&self, segment: &'a Segment) -> Option<&'a Sealed> {
        match segment {
            Segment::Sealed { sealed, path } if self.trail_listed || !path.exists() => Some(sealed),
            _ => None,
        }
    }

    /// Writes the backup. Blocks on the disk and on the receiver. Fails if the audit trail could
    /// not be restored: it is better to have no backup than to trust a bad one.
    pub fn write<W: Write>(
        &self,
        header: &Header,
        key: &MasterKey,
        out: W,
    ) -> anyhow::Result<(W, Summary, Sent)> {
        let writer = Writer::begin(out, header, key)?;
        self.write_groups(
            header,
            Groups {
                writer,
                inventory: None,
            },
        )
    }

    /// The same in format 2. Fills the inventory.
    pub(super) fn write_chained<W: Write>(
        &self,
        inventory: &mut Inventory,
        key: &MasterKey,
        out: W,
    ) -> anyhow::Result<(W, Summary, Sent)> {
        let header = inventory.header.clone();
        let writer = Writer::begin(out, &header, key)?;
        self.write_groups(
            &header,
            Groups {
                writer,
                inventory: Some(inventory),
            },
        )
    }

    fn write_groups<W: Write>(
        &self,
        header: &Header,
        mut groups: Groups<'_, W>,
    ) -> anyhow::Result<(W, Summary, Sent)> {
        let (digest, absent) = self.write_rows(&mut groups)?;
        self.write_trail(&mut groups)?;
        let files = self.files.write(&mut groups)?;
        let (out, summary) = groups.writer.finish(digest)?;

        let has_file = |hash: &Hash| files.contains(hash);
        let sent = Sent {
            coverage: coverage::of(&self.state, header, &summary, &absent, has_file),
            segments: self
                .listed()
                .map(|sealed| segment::name_beside(header, &self.state, sealed))
                .collect(),
            full_because: None,
        };
        Ok((out, summary, sent))
    }

    /// Returns the fingerprint of the rows, and the texts that were left out.
    fn write_rows(
        &self,
        groups: &mut Groups<'_, impl Write>,
    ) -> anyhow::Result<(Hash, TextCounts)> {
        let config = self.state.config_snapshot();
        let is_included = |tenant: &TenantId| {
            let tenant = config.tenants.get(tenant);
            self.tenants == Tenants::All || tenant.is_none_or(|tenant| tenant.storage.is_none())
        };
        let mut source = TextSource {
            texts: &self.texts,
            is_included: &is_included,
            has_pointers: !self.state.spaces().is_empty(),
            absent: TextCounts::default(),
        };
        let digest = match &self.snapshot {
            Some(snapshot) => groups.rows(snapshot.rows(), &mut source)?,
            None => groups.rows(self.state.rows().map(Ok), &mut source)?,
        };

        let missing = source
            .absent
            .iter()
            .filter(|(tenant, _)| is_included(tenant));
        let texts: i64 = missing.map(|(_, count)| count).sum();
        // A member that rejoins reports by itself what it still lacks after it has caught up.
        if texts > 0 && self.tenants == Tenants::WithoutStorage {
            log::error!(texts; "state copy omits unreadable conversations; use another controller, or restore their tenant");
        }
        Ok((digest, source.absent))
    }

    fn write_trail(&self, groups: &mut Groups<'_, impl Write>) -> anyhow::Result<()> {
        let mut records = None;
        for segment in &self.segments {
            if let Some(sealed) = self.if_listed(segment) {
                records = Some(after(records, sealed)?);
                groups.writer.listed(sealed)?;
                continue;
            }
            let shown = || format!("audit segment {}", segment.number());
            let frames = segment.read()?;
            records = follow(records, &frames).with_context(shown)?;
            let number = segment.number();
            match segment {
                Segment::Open { .. } => groups.open_segment(number, &frames)?,
                Segment::Sealed { .. } => {
                    groups
                        .writer
                        .segment(number, frames.len() as u64, &frames[..])?
                }
            }
        }
        if !self.tail.is_empty() {
            let number = self
                .segments
                .last()
                .map_or(1, |segment| segment.number() + 1);
            records = follow(records, &self.tail).context("the audit trail's end")?;
            groups
                .writer
                .segment(number, self.tail.len() as u64, &self.tail[..])?;
        }
        let (records, counted) = (records.unwrap_or(0), self.state.audit_seq());
        ensure!(
            records == counted,
            "the audit trail ends at record {records}, but the state counts {counted}"
        );
        Ok(())
    }
}

/// Checks that a segment's records continue after number `last`; returns the number of its own last
/// record. Without `last` any number is right, because earlier records may have expired.
pub(super) fn follow(last: Option<u64>, segment: &[u8]) -> anyhow::Result<Option<u64>> {
    audit::frames(segment).try_fold(last, |last, frame| {
        let record = frame?.record()?;
        let expected = last.map_or(record.seq, |last| last + 1);
        ensure!(
            record.seq == expected,
            "found audit record {} in the place of record {expected}",
            record.seq
        );
        let is_envelope = matches!(record.what, audit::Event::Envelope { .. });
        Ok(Some(record.seq - u64::from(is_envelope)))
    })
}

/// The same check for a segment of which only this description is known.
pub(super) fn after(last: Option<u64>, sealed: &Sealed) -> anyhow::Result<u64> {
    let expected = last.map_or(sealed.first, |last| last + 1);
    ensure!(
        sealed.first == expected,
        "found audit record {} in the place of record {expected}",
        sealed.first
    );
    Ok(sealed.last)
}
