//! Stores and erases texts, and moves them to where their tenants want them. Only one thread uses it.

mod damage;
mod discover;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::SystemTime;

use izar_common::descriptors;
use izar_common::id::TenantId;
use izar_state::Config;
use izar_state::base::text::{Text, TextChange, TextId};

use super::folders::Folders;
use super::index::{Entry, Index, SegmentId, Summary};
use super::scan::{Record, Scan, Unreadable, scan};
use super::segment::{self, Span};
use super::{Replacement, Texts};

/// A file takes no more texts from this size on. Moving one delays the state by some milliseconds.
const SEGMENT_BYTES: u32 = 4 << 20;
/// Changes to the index that may wait in memory for a commit.
const UNCOMMITTED: usize = 50_000;

/// The half of the store that changes files.
#[derive(Debug)]
pub struct Writer {
    texts: Texts,
    folders: Folders,
    segments: BTreeMap<SegmentId, Segment>,
    /// The file that takes each tenant's next texts. Files from before a restart take none.
    open: BTreeMap<TenantId, SegmentId>,
    next_id: SegmentId,
    /// What the next flush writes.
    pending: BTreeMap<TextId, Text>,
    pending_bytes: usize,
    search: Option<damage::Search>,
    replacements: Receiver<Replacement>,
    /// Tells the sender of a replacement that the next flush is done.
    replaced: Option<SyncSender<()>>,
    /// The folder of each tenant with storage of its own, when `may_move` was last filled.
    storages: BTreeMap<TenantId, PathBuf>,
    // These three keep a flush from visiting every file.
    /// Files whose summary in the index is out of date.
    changed: BTreeSet<SegmentId>,
    /// Files that may have stale or unreadable bytes.
    untidy: BTreeSet<SegmentId>,
    /// Files that may be sparse, damaged or in the wrong folder.
    may_move: BTreeSet<SegmentId>,
}

#[derive(Debug)]
struct Segment {
    tenant: TenantId,
    path: PathBuf,
    bytes: u32,
    /// The size of the records that are still needed.
    live_bytes: u32,
    /// Records that are waiting to be overwritten.
    stale: Vec<Span>,
    unreadable: Vec<Unreadable>,
    /// Whether its intact records must move to another file.
    is_damaged: bool,
    /// See [`Summary::settled_at`]; as it was at the start.
    settled_at: Option<SystemTime>,
}

impl Writer {
    /// Finds the texts in `home` and in the storage of tenants. It changes none of them.
    ///
    /// `start` counts the starts of the controller; without it, the stored index is left alone. `named`
    /// are the texts of the state, and are only read if the index has to be made.
    pub fn open(
        home: PathBuf,
        owner: String,
        start: Option<u64>,
        config: &Config,
        named: impl Iterator<Item = (TenantId, TextId)>,
    ) -> anyhow::Result<Self> {
        let mut writer = Self::new(home.clone(), owner, start)?;
        let has_all_names = writer.texts.index().has_all_names();
        match has_all_names {
            true => writer.load_segments()?,
            false => writer.load_names(named)?,
        }
        writer.texts.index_mut().set_start(start);
        writer.commit()?;

        writer.discover(&home)?;
        writer.attach(config)?;
        Ok(writer)
    }

    /// A writer that ignores existing files, for a member that is being restored.
    pub fn empty(home: PathBuf, owner: String) -> anyhow::Result<Self> {
        Self::new(home, owner, None)
    }

    fn new(home: PathBuf, owner: String, start: Option<u64>) -> anyhow::Result<Self> {
        let folders = Folders::open(home.clone(), owner)?;
        let index = match start {
            Some(start) => Index::open(&home, start)?,
            None => Index::temporary(&home)?,
        };
        let (texts, replacements) = Texts::new(home, index);
        Ok(Self {
            texts,
            folders,
            segments: BTreeMap::new(),
            open: BTreeMap::new(),
            next_id: 0,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            search: None,
            replacements,
            replaced: None,
            storages: BTreeMap::new(),
            changed: BTreeSet::new(),
            untidy: BTreeSet::new(),
            may_move: BTreeSet::new(),
        })
    }

    pub fn reader(&self) -> Texts {
        self.texts.clone()
    }

    /// Takes a change; it is durable after the next `flush`. Repeating one does no harm.
    pub fn apply(&mut self, change: TextChange) -> anyhow::Result<()> {
        match change {
            TextChange::Put(text) => {
                self.pending_bytes += text.sealed.len();
                self.pending.insert(text.id, text);
            }
            TextChange::Erase(id) => {
                self.texts.copy_to_pins(id);
                self.pending.remove(&id);
                self.texts.unwritten().remove(&id);
                self.set(id, None)?;
            }
            TextChange::Expect(tenant, id) => {
                if self.entry(id)?.is_none() {
                    self.set(id, Some(Entry::Missing(tenant)))?;
                }
            }
        }
        Ok(())
    }

    /// Whether enough has been collected for a `flush`.
    pub fn is_full(&self) -> bool {
        self.pending_bytes >= SEGMENT_BYTES as usize || self.texts.index().changes() >= UNCOMMITTED
    }

    /// Writes new texts and overwrites erased ones. Fails only if the data directory does.
    pub fn flush(&mut self, config: &Config) -> anyhow::Result<()> {
        let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
        for text in std::mem::take(&mut self.pending).into_values() {
            by_tenant.entry(text.tenant.clone()).or_default().push(text);
        }
        self.pending_bytes = 0;

        for (tenant, texts) in by_tenant {
            // The second attempt, if any, goes to the data directory.
            let (id, spans) = loop {
                let folder = self.usable_folder(config, &tenant);
                match self.append(&folder, &tenant, &texts) {
                    Ok(appended) => break appended,
                    Err(error) => self.folders.fail(&folder, error)?,
                }
            };
            for (text, span) in texts.iter().zip(spans) {
                self.segment(id).bytes = span.offset + span.bytes;
                self.set(text.id, Some(Entry::At(id, span)))?;
                self.texts.unwritten().remove(&text.id);
            }
        }
        self.release_unreadable()?;
        self.wipe()?;
        // If a crash comes before this, the next start finds the files changed, and reads them.
        if !self.changed.is_empty() || self.texts.index().changes() > 0 {
            self.commit()?;
        }
        if let Some(replaced) = self.replaced.take() {
            let _ = replaced.send(());
        }

        let is_impaired = self
            .folders
            .listed()
            .iter()
            .any(|folder| !self.folders.is_claimed(folder));
        self.texts.impaired.store(is_impaired, Relaxed);
        Ok(())
    }

    /// Takes one step towards having every text in its folder, in files that are mostly in use. The
    /// step is completed by the next `flush`. Returns whether there was one.
    pub fn tidy(&mut self, config: &Config) -> anyhow::Result<bool> {
        self.attach(config)?;
        self.take_suspects();
        self.take_replacement()?;
        if self.continue_search()? {
            return Ok(true);
        }
        while let Some(id) = self.may_move.pop_first() {
            if self.should_move(config, id) {
                return self.move_texts(id);
            }
        }
        Ok(false)
    }

    fn take_replacement(&mut self) -> anyhow::Result<()> {
        let Ok(Replacement { texts, done }) = self.replacements.try_recv() else {
            return Ok(());
        };
        self.replaced = Some(done);
        for text in texts {
            // If the index names the text, any erasure is still to come. Another size means that the
            // log has put other content there since it was read.
            let is_same = match self.entry(text.id)? {
                None => false,
                Some(Entry::Missing(_)) => true,
                Some(Entry::At(_, span)) => span.bytes == segment::record_bytes(&text),
            };
            if is_same && !self.pending.contains_key(&text.id) {
                self.apply(TextChange::Put(text))?;
            }
        }
        Ok(())
    }

    fn should_move(&self, config: &Config, id: SegmentId) -> bool {
        let segment = &self.segments[&id];
        let wanted = self.folders.of(config.tenants.get(&segment.tenant));
        let is_sparse =
            segment.live_bytes < segment.bytes / 4 && self.open.get(&segment.tenant) != Some(&id);
        (is_sparse || segment.is_damaged || segment.folder() != wanted)
            && segment.live_bytes > 0
            && self.folders.is_claimed(&wanted)
            && self.folders.is_claimed(segment.folder())
    }

    /// Has the next flush write the texts of a file again. Returns whether the file could be read.
    fn move_texts(&mut self, id: SegmentId) -> anyhow::Result<bool> {
        let segment = &self.segments[&id];
        let file = match descriptors::retry(|| std::fs::read(&segment.path)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound && segment.folder().exists() => {
                Vec::new()
            }
            Err(error) => return self.folders.fail(segment.folder(), error).map(|()| false),
        };
        let tenant = segment.tenant.clone();
        let found = self.scan(file);
        let (live, _) = self.partition(id, found.records)?;
        if segment.has_more_than(&live) {
            self.keep_unreadable(id, found.unreadable);
            let intact = live.iter().map(|record| record.id).collect();
            self.search = Some(damage::Search {
                intact: [(id, intact)].into(),
                after: None,
            });
            log::warn!(path:% = self.segments[&id].path.display(); "stored texts are damaged");
            izar_common::incidents::damaged(&self.segments[&id].path);
        }
        for Record { id, sealed, .. } in live {
            // A copy that is waiting already is newer.
            if !self.pending.contains_key(&id) {
                let tenant = tenant.clone();
                self.apply(TextChange::Put(Text { tenant, id, sealed }))?;
            }
        }
        Ok(true)
    }

    fn scan(&self, file: Vec<u8>) -> Scan {
        scan(&file.into(), |text| matches!(self.entry(text), Ok(Some(_))))
    }

    /// Divides the records of a file into those that the index points to, and the others.
    fn partition(
        &self,
        id: SegmentId,
        records: Vec<Record>,
    ) -> anyhow::Result<(Vec<Record>, Vec<Record>)> {
        let mut live = Vec::new();
        let mut others = Vec::new();
        for record in records {
            match self.entry(record.id)? == Some(Entry::At(id, record.span)) {
                true => live.push(record),
                false => others.push(record),
            }
        }
        Ok((live, others))
    }

    fn usable_folder(&self, config: &Config, tenant: &TenantId) -> PathBuf {
        let wanted = self.folders.of(config.tenants.get(tenant));
        if self.folders.is_claimed(&wanted) {
            wanted
        } else {
            self.folders.home.clone()
        }
    }

    fn append(
        &mut self,
        folder: &Path,
        tenant: &TenantId,
        texts: &[Text],
    ) -> io::Result<(SegmentId, Vec<Span>)> {
        let has_room = |segment: &Segment| {
            segment.bytes < SEGMENT_BYTES && !segment.is_damaged && segment.folder() == folder
        };
        let open = self.open.remove(tenant);
        let open = open.filter(|id| self.segments.contains_key(id));
        self.may_move.extend(open);
        let id = match open.filter(|id| has_room(&self.segments[id])) {
            Some(id) => id,
            None => self.add_segment(tenant.clone(), folder.join(segment::new_name(tenant))),
        };
        self.publish(id);

        let Segment { path, bytes, .. } = self.segment(id);
        let spans = segment::append(path, *bytes, texts)?;
        self.open.insert(tenant.clone(), id);
        Ok((id, spans))
    }

    /// Overwrites stale records, and removes files that have no others.
    fn wipe(&mut self) -> anyhow::Result<()> {
        for id in std::mem::take(&mut self.untidy) {
            let segment = self.segments.get_mut(&id).expect("it exists while listed");
            let is_due = !segment.stale.is_empty() || segment.is_empty();
            if is_due && self.folders.is_claimed(segment.folder()) {
                self.changed.insert(id);
                match segment.wipe() {
                    Ok(()) if segment.is_empty() => {
                        self.remove_segment(id);
                        continue;
                    }
                    Ok(()) => {}
                    Err(error) => self.folders.fail(segment.folder(), error)?,
                }
            }
            if !segment.is_settled() {
                self.untidy.insert(id);
            }
        }
        Ok(())
    }

    /// Makes the index durable.
    fn commit(&mut self) -> anyhow::Result<()> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        let summaries: Vec<_> = changed.map(|id| (id, self.summary(id))).collect();
        self.texts.index().commit(&summaries)?;
        self.texts.index_mut().committed()
    }

    fn commit_if_large(&mut self) -> anyhow::Result<()> {
        if self.texts.index().changes() >= UNCOMMITTED {
            self.commit()?;
        }
        Ok(())
    }

    fn summary(&self, id: SegmentId) -> Option<Summary> {
        let segment = self.segments.get(&id)?;
        let in_home = segment.path.strip_prefix(&self.folders.home);
        let is_settled = self.is_published(id) && segment.is_settled();
        Some(Summary {
            path: in_home.unwrap_or(&segment.path).to_owned(),
            bytes: segment.bytes,
            live_bytes: segment.live_bytes,
            settled_at: is_settled.then(|| segment.modified()).flatten(),
        })
    }

    fn add_segment(&mut self, tenant: TenantId, path: PathBuf) -> SegmentId {
        self.next_id += 1;
        self.segments
            .insert(self.next_id, Segment::new(tenant, path));
        self.next_id
    }

    fn remove_segment(&mut self, id: SegmentId) {
        self.segments.remove(&id);
        self.texts.paths().remove(&id);
        self.untidy.remove(&id);
        self.may_move.remove(&id);
        self.changed.insert(id);
    }

    /// Lets readers use a file.
    fn publish(&self, id: SegmentId) {
        self.texts
            .paths()
            .insert(id, self.segments[&id].path.clone());
    }

    fn is_published(&self, id: SegmentId) -> bool {
        self.texts.paths().contains_key(&id)
    }

    fn entry(&self, text: TextId) -> anyhow::Result<Option<Entry>> {
        self.texts.index().get(text)
    }

    /// Records where a text is, or that it is erased. An earlier copy becomes stale.
    fn set(&mut self, text: TextId, entry: Option<Entry>) -> anyhow::Result<()> {
        if let Some(Entry::At(id, span)) = entry {
            self.segment(id).live_bytes += span.bytes;
        }
        let earlier = self.texts.index_mut().set(text, entry)?;
        if let Some(Entry::At(id, span)) = earlier {
            let segment = self.segment(id);
            segment.live_bytes -= span.bytes;
            segment.stale.push(span);
        }
        Ok(())
    }

    /// A file that is about to change.
    fn segment(&mut self, id: SegmentId) -> &mut Segment {
        self.changed.insert(id);
        self.untidy.insert(id);
        self.may_move.insert(id);
        self.segments
            .get_mut(&id)
            .expect("a file stays while it has texts")
    }
}

impl Segment {
    fn new(tenant: TenantId, path: PathBuf) -> Self {
        Self {
            tenant,
            path,
            bytes: 0,
            live_bytes: 0,
            stale: Vec::new(),
            unreadable: Vec::new(),
            is_damaged: false,
            settled_at: None,
        }
    }

    /// Whether it holds live records and zeros only.
    fn is_settled(&self) -> bool {
        self.live_bytes > 0 && self.stale.is_empty() && !self.is_damaged
    }

    /// Whether it is as the index last saw it.
    fn is_unchanged(&self) -> bool {
        self.settled_at.is_some() && self.settled_at == self.modified()
    }

    /// Its time of modification, if it has the expected size.
    fn modified(&self) -> Option<SystemTime> {
        let file = self.path.metadata().ok()?;
        file.modified()
            .ok()
            .filter(|_| file.len() == u64::from(self.bytes))
    }

    /// Whether the index expects more in it than these records.
    fn has_more_than(&self, found: &[Record]) -> bool {
        self.live_bytes > found.iter().map(|record| record.span.bytes).sum()
    }

    fn is_empty(&self) -> bool {
        self.live_bytes == 0 && self.unreadable.is_empty()
    }

    fn folder(&self) -> &Path {
        self.path.parent().expect("a file is in a folder")
    }

    fn wipe(&mut self) -> io::Result<()> {
        // If only the file is missing, nothing is left to erase. A missing folder may come back.
        self.folder().metadata()?;
        if self.path.try_exists()? {
            segment::wipe(&self.path, &self.stale)?;
            if self.is_empty() {
                std::fs::remove_file(&self.path)?;
            }
        }
        self.stale = Vec::new();
        Ok(())
    }
}
