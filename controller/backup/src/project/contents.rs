//! Reads a whole backup, and sets aside the items that a project no longer has.
//!
//! Parts come in the order of their rows, but must be checked first, and then be stored in another order. So their
//! texts wait in a file without a name, still sealed. Only what describes the items is in memory.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, ensure};
use izar_common::disk;
use izar_common::id::{ItemId, ProjectId, TenantId};
use izar_common::wire::{self, WireMessage};
use izar_state::ReplicatedState;
use izar_state::base::text::{SealedText, SealedTextId};
use izar_state::erasures::{self, ErasureRecord, ErasureTarget, WipeScope};
use izar_state::items::{ItemKind, ProjectItem, ProjectItemPart};

use super::running_site::RunningSite;
use crate::BackupHeader;
use crate::archive::BackupArchiveEntry;
use crate::chain::BackupChain;
use crate::load::{self, VerifiedBackup};

/// The most parts that are set aside. Each takes a few hundred bytes of memory.
const MAX_DELETED_PARTS: usize = 2_000_000;
/// The texts leave this much of the disk free, or a tenth of a small disk.
const SPOOL_DISK_RESERVE_MIB: u64 = 1024;
const SPOOL_DISK_RESERVE_DIVISOR: u64 = 10;

/// What a backup has of a project, and the running cluster lacks. All knowledge bases are included, for their names.
pub struct DeletedContents {
    pub header: BackupHeader,
    pub items: BTreeMap<ItemId, ProjectItem>,
    /// The erasures of the whole project that the backup does not know, oldest first.
    pub project_wipes: Vec<ErasureRecord>,
    spool: TextSpool,
}

struct TextSpool {
    file: File,
    bytes: u64,
    /// The offset and the length of each wanted text, once it has arrived.
    places: HashMap<SealedTextId, Option<(u64, usize)>>,
}

/// What has been read so far.
struct ContentsCollector<'a> {
    live: &'a ReplicatedState,
    tenant: &'a TenantId,
    project: &'a ProjectId,
    folder: &'a Path,
    /// Each item, with the number of its rows.
    items: BTreeMap<ItemId, (ProjectItem, u16)>,
    erasure_rows: Vec<Vec<u8>>,
    spool: TextSpool,
}

impl DeletedContents {
    /// Compares a backup with the running site. The texts wait in `folder`. Refuses a backup of another installation,
    /// and one from before the tenant was erased.
    pub fn read<R: Read>(
        chain: BackupChain<'_, R>,
        site: &RunningSite,
        tenant: &TenantId,
        project: &ProjectId,
        folder: &Path,
    ) -> anyhow::Result<Self> {
        let collector = RefCell::new(ContentsCollector {
            live: &site.state,
            tenant,
            project,
            folder,
            items: BTreeMap::new(),
            erasure_rows: Vec::new(),
            spool: TextSpool {
                file: tempfile::tempfile_in(folder).context("create a temporary file")?,
                bytes: 0,
                places: HashMap::new(),
            },
        });
        let backup = load::load(
            chain,
            |row| collector.borrow_mut().add_row(row.value),
            |entry| match entry {
                BackupArchiveEntry::Text(text) => collector.borrow_mut().add_text(text),
                _ => Ok(()),
            },
        )?;
        ensure!(
            site.is_same_installation(&backup),
            "it is a backup of another cluster that is also called {}: they share neither a history nor an API key",
            backup.header.cluster
        );
        let projects = backup.state.config_snapshot().projects;
        ensure!(
            projects
                .get(project)
                .is_some_and(|found| found.tenant == *tenant),
            "it has no project {project} of tenant {tenant}; use a later backup"
        );
        collector.into_inner().finish(backup)
    }

    /// The sealed text of a part, unless the backup lacks it. Blocks on the disk.
    pub fn text(&self, id: SealedTextId) -> io::Result<Option<Vec<u8>>> {
        let Some(&Some((offset, length))) = self.spool.places.get(&id) else {
            return Ok(None);
        };
        let mut sealed = vec![0; length];
        self.spool.file.read_exact_at(&mut sealed, offset)?;
        Ok(Some(sealed))
    }
}

impl ContentsCollector<'_> {
    fn add_row(&mut self, row: Vec<u8>) -> anyhow::Result<()> {
        if erasures::is_item_erasure_row(&row, self.tenant)? {
            self.erasure_rows.push(row);
            return Ok(());
        }
        if wire::type_of(&row)? != ProjectItemPart::MESSAGE_TYPE {
            return Ok(());
        }
        let part: ProjectItemPart = wire::decode(&row)?.0;
        if !self.is_wanted(&part.item) {
            return Ok(());
        }
        ensure!(
            self.spool.places.len() < MAX_DELETED_PARTS,
            "its deleted items have more than {MAX_DELETED_PARTS} parts, which is the limit"
        );
        self.spool.places.insert(part.text_id(), None);
        self.items.entry(part.item.id).or_insert((part.item, 0)).1 += 1;
        Ok(())
    }

    fn is_wanted(&self, item: &ProjectItem) -> bool {
        if (&item.tenant, &item.project) != (self.tenant, self.project) {
            return false;
        }
        match item.kind {
            ItemKind::Store | ItemKind::Settings { .. } => true,
            ItemKind::File { .. }
            | ItemKind::Document
            | ItemKind::Passages
            | ItemKind::Failure
            | ItemKind::Attributes
            | ItemKind::Replacement
            | ItemKind::Withdrawal { .. }
            | ItemKind::KnowledgeBaseMark
            | ItemKind::Job
            | ItemKind::Adapter { .. } => self.live.item(self.project, item.id).is_none(),
            // Parts of conversations, and the records of work.
            ItemKind::Image { .. }
            | ItemKind::Request
            | ItemKind::Batch
            | ItemKind::Progress
            | ItemKind::Checkpoint
            | ItemKind::BatchJob
            | ItemKind::BatchResults
            | ItemKind::BatchStop
            | ItemKind::BatchEnd => false,
        }
    }

    /// A text always follows its row.
    fn add_text(&mut self, text: &SealedText) -> anyhow::Result<()> {
        let spool = &mut self.spool;
        let Some(place) = spool.places.get_mut(&text.id) else {
            return Ok(());
        };
        if let Some((free_mib, total_mib)) = disk::free_and_total_mib(self.folder) {
            ensure!(
                free_mib > SPOOL_DISK_RESERVE_MIB.min(total_mib / SPOOL_DISK_RESERVE_DIVISOR),
                "this controller's disk has too little room to hold the deleted items; make room, or use another controller"
            );
        }
        spool
            .file
            .write_all_at(&text.sealed, spool.bytes)
            .context("write a temporary file")?;
        *place = Some((spool.bytes, text.sealed.len()));
        spool.bytes += text.sealed.len() as u64;
        Ok(())
    }

    fn finish(self, backup: VerifiedBackup) -> anyhow::Result<DeletedContents> {
        let Self {
            live,
            tenant,
            project,
            ..
        } = self;
        let header = backup.header;
        let head = backup.state.rows().take(1).map(|row| row.value);
        let rows = head.chain(self.erasure_rows);
        let erased = ReplicatedState::from_rows(header.site.clone(), header.applied, rows)?;

        // The backup may have caught an upload or an erasure halfway.
        let mut items = BTreeMap::new();
        for (item, parts) in self.items.into_values() {
            if parts == item.parts && !erased.is_hidden(&item) {
                items.insert(item.id, item);
            }
        }

        let known_wipes = erased.applied_wipes(tenant, project);
        let mut wipes = live.applied_wipes(tenant, project);
        wipes.retain(|wipe| !known_wipes.contains(wipe));
        let has_scope = |wipe: &ErasureRecord, scope| wipe.target() == ErasureTarget::Wipe(scope);
        // Before feature level 3, the erasure of a tenant covered its items by their times.
        let earliest_ms = live.earliest_item_ms(project);
        ensure!(
            !wipes.iter().any(|wipe| has_scope(wipe, WipeScope::Tenant))
                && items.keys().all(|id| id.0.ms() >= earliest_ms),
            "tenant {tenant} was erased after this backup was taken, and an erased tenant's data is never restored"
        );
        wipes.retain(|wipe| has_scope(wipe, WipeScope::Project));
        wipes.sort_by_key(|wipe| wipe.at_ms);
        Ok(DeletedContents {
            header,
            items,
            project_wipes: wipes,
            spool: self.spool,
        })
    }
}
