//! Collects what goes into a backup: the state's rows and the audit trail at one index, from a
//! running or a stopped member, the texts of its models, and their weights on request.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use izar_common::blob::hash_file;
use izar_common::id::{ClusterId, Hash, NodeId, SiteId};
use izar_common::seal::MasterKey;
use izar_state::store::{Cut, Held, Sealed, Segment};
use izar_state::text::{Text, TextId};
use izar_state::{Shared, State, audit};

use super::archive::{Summary, Writer};
use super::coverage::{Coverage, Sent};
use super::{FORMAT, Header, segment};
use crate::raft::rebuild::Remains;
use crate::texts::Pinned;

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
    state: State,
    rows: Vec<Vec<u8>>,
    texts: Pinned,
    /// The state of a running member, which may have erased texts since.
    live: Option<Shared>,
    tenants: Tenants,
    segments: Vec<Segment>,
    /// Audit records that are in no segment yet; they become one.
    tail: Vec<u8>,
    /// Paths of the model files, by hash.
    files: BTreeMap<Hash, PathBuf>,
    /// Damaged model files. They are left out, so that the state can still be backed up.
    damaged: Vec<PathBuf>,
    weights: bool,
    /// Whether sealed audit segments are only listed.
    trail_listed: bool,
    /// Keeps a running member from removing audit segments meanwhile.
    _held: Option<Held>,
}

impl Contents {
    /// The contents of a running member.
    pub fn of_cut(site: &SiteId, cut: Cut) -> anyhow::Result<Self> {
        let state = State::from_rows(site.clone(), cut.applied, &cut.rows)
            .context("read the state's rows")?;
        Ok(Self {
            state,
            rows: cut.rows,
            texts: Pinned::default(),
            live: None,
            tenants: Tenants::All,
            segments: cut.segments,
            tail: Vec::new(),
            files: BTreeMap::new(),
            damaged: Vec::new(),
            weights: false,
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
        let rows = state.rows().map(|row| row.value).collect();
        let (files, damaged) = Default::default();
        Self {
            state,
            rows,
            texts: texts.pin(),
            live: None,
            tenants: Tenants::All,
            segments,
            tail,
            files,
            damaged,
            weights: false,
            trail_listed: false,
            _held: None,
        }
    }

    /// Adds the texts of a running member.
    pub fn with_texts(self, texts: Pinned, live: Shared, tenants: Tenants) -> Self {
        Self {
            texts,
            live: Some(live),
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

    /// Adds the files of the state's models that exist at the paths given by `place`: the texts,
    /// which are small and which controllers need for every request, and with `weights` all files.
    /// Missing files are left out, and so are damaged ones, because a backup that contains them
    /// could not be restored. Reads all of these files.
    pub fn with_files(mut self, weights: bool, place: impl Fn(&Hash) -> PathBuf) -> Self {
        let manifests = self.state.manifests().map(|(_, manifest)| manifest);
        let wanted = manifests.flat_map(|manifest| {
            let files = if weights { &manifest.files[..] } else { &[] };
            std::iter::once(&manifest.text).chain(files)
        });
        let placed: BTreeMap<Hash, PathBuf> =
            wanted.map(|file| (file.hash, place(&file.hash))).collect();
        let there = placed.into_iter().filter(|(_, path)| path.is_file());
        let (files, damaged): (BTreeMap<_, _>, BTreeMap<_, _>) =
            there.partition(|(hash, path)| hash_file(path).is_ok_and(|(is, _)| is == *hash));
        (self.files, self.damaged, self.weights) =
            (files, damaged.into_values().collect(), weights);
        self
    }

    /// The model files that were left out because they are damaged.
    pub fn damaged(&self) -> &[PathBuf] {
        &self.damaged
    }

    pub fn header(&self, maker: &Maker, key: &MasterKey) -> Header {
        let Maker {
            cluster,
            site,
            node,
            now_ms,
            nonce,
        } = maker.clone();
        Header {
            format: FORMAT,
            cluster,
            site,
            node,
            incarnation: self.state.incarnation(),
            applied: self.state.applied(),
            term: 0,
            taken_ms: now_ms,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            master_key: key.fingerprint(),
            models: self.weights,
            conversations: self.state.texts().next().is_some(),
            damaged_files: self.damaged.len() as u64,
            trail_from: self.listed().next().map_or(0, |sealed| sealed.number),
            nonce: format!("{nonce:032x}"),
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
        let mut writer = Writer::begin(out, header, key)?;
        for row in &self.rows {
            writer.row(row)?;
        }
        let absent = self.write_texts(&mut writer)?;
        let mut records = None;
        for segment in &self.segments {
            if let Some(sealed) = self.if_listed(segment) {
                records = Some(after(records, sealed)?);
                writer.listed(sealed)?;
                continue;
            }
            let shown = || format!("audit segment {}", segment.number());
            let frames = segment.read()?;
            records = follow(records, &frames).with_context(shown)?;
            writer
                .segment(segment.number(), frames.len() as u64, &frames[..])
                .with_context(shown)?;
        }
        if !self.tail.is_empty() {
            let number = self
                .segments
                .last()
                .map_or(1, |segment| segment.number() + 1);
            records = follow(records, &self.tail).context("the audit trail's end")?;
            writer.segment(number, self.tail.len() as u64, &self.tail[..])?;
        }
        let (records, counted) = (records.unwrap_or(0), self.state.audit_seq());
        ensure!(
            records == counted,
            "the audit trail ends at record {records}, but the state counts {counted}"
        );
        for (hash, path) in &self.files {
            let shown = || format!("read the model file {}", path.display());
            let file = File::open(path).with_context(shown)?;
            let bytes = file.metadata().with_context(shown)?.len();
            writer.file(hash, bytes, file).with_context(shown)?;
        }
        let (out, summary) = writer.finish(self.state.digest().hash)?;
        let sent = Sent {
            coverage: Coverage::of(
                &self.state,
                header,
                |id| !absent.contains(id),
                |hash| self.files.contains_key(hash),
            ),
            segments: self
                .listed()
                .map(|sealed| segment::file_name(&header.cluster, &header.site, sealed))
                .collect(),
        };
        Ok((out, summary, sent))
    }

    /// Returns the texts that it left out. Unreadable ones are no error: the state is more important.
    fn write_texts(&self, writer: &mut Writer<impl Write>) -> std::io::Result<BTreeSet<TextId>> {
        let mut absent = BTreeSet::new();
        let (config, mut missing) = (self.state.config_snapshot(), Vec::new());
        for (tenant, id) in self.state.texts() {
            let has_storage = config
                .tenants
                .get(&tenant)
                .is_some_and(|tenant| tenant.storage.is_some());
            if has_storage && self.tenants == Tenants::WithoutStorage {
                absent.insert(id);
                continue;
            }
            match self.texts.read(id) {
                Some(sealed) => writer.text(&Text {
                    tenant: tenant.clone(),
                    id,
                    sealed,
                })?,
                None => missing.push(id),
            }
        }
        absent.extend(&missing);
        if let Some(live) = self.live.as_ref().filter(|_| !missing.is_empty()) {
            let named = live.read(State::text_ids);
            missing.retain(|id| named.binary_search(id).is_ok());
        }
        if !missing.is_empty() {
            log::error!(texts = missing.len(); "state copy omits unreadable conversations; use another controller, or restore their tenant");
        }
        Ok(absent)
    }
}

/// Checks that a segment's records continue after number `last`; returns the number of its own last
/// record. Without `last` any number is right, because earlier records may have expired.
pub(super) fn follow(last: Option<u64>, segment: &[u8]) -> anyhow::Result<Option<u64>> {
    audit::decode(segment)?
        .iter()
        .try_fold(last, |last, record| {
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
