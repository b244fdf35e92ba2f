//! Stores and erases texts, and moves them to where their tenants want them. Only one thread uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use izar_common::id::TenantId;

use super::folders::Folders;
use super::segment::{self, Span};
use super::{SegmentId, Texts};
use crate::state::Config;
use crate::state::text::{Text, TextChange, TextId};

/// A file takes no more texts from this size on. Moving one delays the state by some milliseconds.
const SEGMENT_BYTES: u32 = 4 << 20;

/// Returns the ids of all texts that the state names, sorted. It is only called when there are files
/// to read.
pub type Named<'a> = &'a dyn Fn() -> Vec<TextId>;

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
}

impl Writer {
    /// Finds the texts in `home` and in the storage of tenants. It changes none of them.
    pub fn open(
        home: PathBuf,
        owner: String,
        config: &Config,
        named: Named<'_>,
    ) -> anyhow::Result<Self> {
        let mut writer = Self::empty(home.clone(), owner)?;
        let named = named();
        let named = || named.clone();

        writer
            .scan(&home, &named)
            .or_else(|error| writer.folders.fail(&home, error))?;
        writer.attach(config, &named)?;
        Ok(writer)
    }

    /// A writer that ignores existing files, for a member that is being restored.
    pub fn empty(home: PathBuf, owner: String) -> anyhow::Result<Self> {
        Ok(Self {
            texts: Texts {
                home: home.clone().into(),
                ..Texts::default()
            },
            folders: Folders::open(home, owner)?,
            segments: BTreeMap::new(),
            open: BTreeMap::new(),
            next_id: 0,
            pending: BTreeMap::new(),
            pending_bytes: 0,
        })
    }

    pub fn reader(&self) -> Texts {
        self.texts.clone()
    }

    /// Takes a change; it is durable after the next `flush`. Repeating one does no harm.
    pub fn apply(&mut self, change: TextChange) {
        match change {
            TextChange::Put(text) => {
                self.pending_bytes += text.sealed.len();
                self.pending.insert(text.id, text);
            }
            TextChange::Erase(id) => {
                self.pending.remove(&id);
                self.texts.unwritten().remove(&id);
                let record = self.texts.index().records.remove(&id);
                self.discard(record);
            }
        }
    }

    /// Whether enough has been collected for a `flush`.
    pub fn is_full(&self) -> bool {
        self.pending_bytes >= SEGMENT_BYTES as usize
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
            loop {
                let folder = self.usable_folder(config, &tenant);
                match self.append(&folder, &tenant, &texts) {
                    Ok(()) => break,
                    Err(error) => self.folders.fail(&folder, error)?,
                }
            }
        }
        self.wipe()?;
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
    pub fn tidy(&mut self, config: &Config, named: Named<'_>) -> anyhow::Result<bool> {
        self.attach(config, named)?;
        let should_move = |(id, segment): &(&SegmentId, &Segment)| {
            let wanted = self.folders.of(config.tenants.get(&segment.tenant));
            let is_sparse = segment.live_bytes < segment.bytes / 4
                && self.open.get(&segment.tenant) != Some(id);
            (is_sparse || segment.folder() != wanted)
                && self.folders.is_claimed(&wanted)
                && self.folders.is_claimed(segment.folder())
        };
        let Some((&id, segment)) = self.segments.iter().find(should_move) else {
            return Ok(false);
        };

        let records = match segment::scan(&segment.path) {
            Ok(records) => records,
            Err(error) if error.kind() == io::ErrorKind::NotFound && segment.folder().exists() => {
                Vec::new()
            }
            Err(error) => return self.folders.fail(segment.folder(), error).map(|()| false),
        };
        let (tenant, live_bytes, mut moved_bytes) = (segment.tenant.clone(), segment.live_bytes, 0);
        for record in records {
            if let Some((text, sealed)) = record.content
                && self.texts.index().records.get(&text) == Some(&(id, record.span))
            {
                moved_bytes += record.span.bytes;
                self.apply(TextChange::Put(Text {
                    tenant: tenant.clone(),
                    id: text,
                    sealed,
                }));
            }
        }
        if moved_bytes < live_bytes {
            self.drop_damaged(id);
        }
        Ok(true)
    }

    /// Gives up the texts of a file that is being moved which could not be read.
    fn drop_damaged(&mut self, id: SegmentId) {
        let is_lost = |text: &TextId, record: &mut (SegmentId, Span)| {
            record.0 == id && !self.pending.contains_key(text)
        };
        let lost: Vec<_> = self.texts.index().records.extract_if(.., is_lost).collect();
        log::error!(texts = lost.len(); "stored conversations are damaged on this controller; replace its data directory");
        lost.into_iter()
            .for_each(|(_, record)| self.discard(Some(record)));
    }

    /// Starts to use storage that has become available, and lets go of storage that was left.
    fn attach(&mut self, config: &Config, named: Named<'_>) -> anyhow::Result<()> {
        let with_storage = config
            .tenants
            .values()
            .filter(|tenant| tenant.storage.is_some());
        let wanted: BTreeSet<_> = with_storage
            .map(|tenant| self.folders.of(Some(tenant)))
            .collect();
        for folder in &wanted | self.folders.listed() {
            if self.folders.is_failing(&folder) {
                continue;
            }
            let done = if !self.folders.is_claimed(&folder) {
                self.folders
                    .claim(&folder)
                    .and_then(|()| self.scan(&folder, named))
            } else if !wanted.contains(&folder)
                && self
                    .segments
                    .values()
                    .all(|segment| segment.folder() != folder)
            {
                self.folders.forget(&folder)
            } else {
                folder.metadata().map(drop)
            };
            done.or_else(|error| self.folders.fail(&folder, error))?;
        }
        Ok(())
    }

    /// Adds the files of a folder to the index. What the state does not name becomes stale.
    fn scan(&mut self, folder: &Path, named: Named<'_>) -> io::Result<()> {
        let named = std::cell::LazyCell::new(named);
        let known: BTreeSet<_> = self.texts.index().paths.values().cloned().collect();
        for entry in std::fs::read_dir(folder)? {
            let path = entry?.path();
            let Some(tenant) = segment::tenant_of(&path).filter(|_| !known.contains(&path)) else {
                continue;
            };
            let (records, bytes) = (segment::scan(&path)?, path.metadata()?.len() as u32);
            let id = self.add_segment(&tenant, path);
            self.segment(id).bytes = bytes;
            for record in records {
                // Of two copies, this one wins: it was just read, and the other may have been moved away.
                let is_needed = |text: &TextId| named.binary_search(text).is_ok();
                match record.content.map(|(text, _)| text).filter(is_needed) {
                    Some(text) => self.place(text, id, record.span),
                    None => self.segment(id).stale.push(record.span),
                }
            }
        }
        Ok(())
    }

    fn usable_folder(&self, config: &Config, tenant: &TenantId) -> PathBuf {
        let wanted = self.folders.of(config.tenants.get(tenant));
        if self.folders.is_claimed(&wanted) {
            wanted
        } else {
            self.folders.home.clone()
        }
    }

    fn append(&mut self, folder: &Path, tenant: &TenantId, texts: &[Text]) -> io::Result<()> {
        let has_room =
            |segment: &Segment| segment.bytes < SEGMENT_BYTES && segment.folder() == folder;
        let open = self
            .open
            .remove(tenant)
            .filter(|id| self.segments.get(id).is_some_and(has_room));
        let id = open
            .unwrap_or_else(|| self.add_segment(tenant, folder.join(segment::new_name(tenant))));

        let Segment { path, bytes, .. } = self.segment(id);
        for (text, span) in texts.iter().zip(segment::append(path, *bytes, texts)?) {
            self.segment(id).bytes = span.offset + span.bytes;
            self.place(text.id, id, span);
            self.texts.unwritten().remove(&text.id);
        }
        self.open.insert(tenant.clone(), id);
        Ok(())
    }

    /// Overwrites stale records, and removes files that have no others.
    fn wipe(&mut self) -> anyhow::Result<()> {
        let mut removed = Vec::new();
        for (id, segment) in &mut self.segments {
            let is_due = !segment.stale.is_empty() || segment.live_bytes == 0;
            if !is_due || !self.folders.is_claimed(segment.folder()) {
                continue;
            }
            match segment.wipe() {
                Ok(()) if segment.live_bytes == 0 => removed.push(*id),
                Ok(()) => {}
                Err(error) => self.folders.fail(segment.folder(), error)?,
            }
        }
        for id in removed {
            self.segments.remove(&id);
            self.texts.index().paths.remove(&id);
        }
        Ok(())
    }

    fn add_segment(&mut self, tenant: &TenantId, path: PathBuf) -> SegmentId {
        self.next_id += 1;
        self.texts.index().paths.insert(self.next_id, path.clone());
        let segment = Segment {
            tenant: tenant.clone(),
            path,
            bytes: 0,
            live_bytes: 0,
            stale: Vec::new(),
        };
        self.segments.insert(self.next_id, segment);
        self.next_id
    }

    /// Records where a text is. An earlier copy becomes stale.
    fn place(&mut self, text: TextId, id: SegmentId, span: Span) {
        self.segment(id).live_bytes += span.bytes;
        let earlier = self.texts.index().records.insert(text, (id, span));
        self.discard(earlier);
    }

    fn discard(&mut self, record: Option<(SegmentId, Span)>) {
        if let Some((id, span)) = record {
            let segment = self.segment(id);
            segment.live_bytes -= span.bytes;
            segment.stale.push(span);
        }
    }

    fn segment(&mut self, id: SegmentId) -> &mut Segment {
        self.segments
            .get_mut(&id)
            .expect("a file stays while it has texts")
    }
}

impl Segment {
    fn folder(&self) -> &Path {
        self.path.parent().expect("a file is in a folder")
    }

    fn wipe(&mut self) -> io::Result<()> {
        // If only the file is missing, nothing is left to erase. A missing folder may come back.
        self.folder().metadata()?;
        if self.path.try_exists()? {
            segment::wipe(&self.path, &self.stale)?;
            if self.live_bytes == 0 {
                std::fs::remove_file(&self.path)?;
            }
        }
        self.stale = Vec::new();
        Ok(())
    }
}
