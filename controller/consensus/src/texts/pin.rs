//! Keeps texts readable for a backup that began before they were erased or expired.
//!
//! Otherwise a backup of a busy cluster would lack texts that its state references, and look like one from a damaged
//! disk. The copies are in an anonymous file, under a key that is only in memory, so they end with the backup. A
//! restore repeats the erasures.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use izar_common::seal::MasterKey;
use izar_state::base::text::SealedTextId;

use super::SealedTextStore;
use super::segment::TextRecordSpan;

/// If more than this is erased during a backup, that backup may be incomplete.
const MAX_ERASED_TEXT_BYTES_KEPT_FOR_BACKUP: u32 = 1 << 30;
/// The same for the number of texts, which then take 30 MiB of memory.
const MAX_ERASED_TEXTS_KEPT_FOR_BACKUP: usize = 900_000;
const POISONED_LOCK_MESSAGE: &str = "no panic while pinned texts are held";

/// A reader of all texts that exist when it is made, or later.
#[derive(Debug, Default)]
pub struct PinnedTextReader {
    text_store: Option<SealedTextStore>,
    erased: Arc<Mutex<ErasedTextsKeptForBackup>>,
}

/// Copies of the texts that were erased since a pin was made.
#[derive(Debug, Default)]
pub(super) struct ErasedTextsKeptForBackup {
    spans: HashMap<SealedTextId, TextRecordSpan>,
    bytes: u32,
    file: Option<(File, MasterKey)>,
}

impl SealedTextStore {
    /// Call this before reading the state that references the texts.
    pub fn pin(&self) -> PinnedTextReader {
        let erased = Arc::default();
        let mut pins = self.pins.lock().expect(POISONED_LOCK_MESSAGE);
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&erased));
        PinnedTextReader {
            text_store: Some(self.clone()),
            erased,
        }
    }

    /// Gives every pin a copy of a text that is about to be erased. Blocks on the disk.
    pub(super) fn copy_to_pins(&self, id: SealedTextId) {
        let pins = self.pins.lock().expect(POISONED_LOCK_MESSAGE).clone();
        for pin in pins.iter().filter_map(|pin| pin.upgrade()) {
            let mut erased = pin.lock().expect(POISONED_LOCK_MESSAGE);
            if erased.bytes < MAX_ERASED_TEXT_BYTES_KEPT_FOR_BACKUP
                && erased.spans.len() < MAX_ERASED_TEXTS_KEPT_FOR_BACKUP
                && let Ok(Some(sealed)) = self.read(id)
            {
                // If this fails, the backup reports the text as missing.
                let _ = erased.store(self.dir(), id, &sealed);
            }
        }
    }
}

impl PinnedTextReader {
    /// Reads a text; `None` if it is missing or damaged. Blocks on the disk.
    pub fn read(&self, id: SealedTextId) -> Option<Bytes> {
        let stored = self.text_store.as_ref()?.read(id).ok().flatten();
        stored.or_else(|| self.erased.lock().expect(POISONED_LOCK_MESSAGE).read(id))
    }
}

impl ErasedTextsKeptForBackup {
    fn store(&mut self, folder: &Path, id: SealedTextId, text: &[u8]) -> std::io::Result<()> {
        let (file, key) = match &mut self.file {
            Some(open) => open,
            none => none.insert((tempfile::tempfile_in(folder)?, MasterKey::generate())),
        };
        let copy = key.seal(&id.0, text);
        let span = TextRecordSpan {
            offset: self.bytes,
            bytes: copy.len() as u32,
        };
        file.write_all_at(&copy, span.offset.into())?;
        self.spans.insert(id, span);
        self.bytes += span.bytes;
        Ok(())
    }

    fn read(&self, id: SealedTextId) -> Option<Bytes> {
        let (file, key) = self.file.as_ref()?;
        let span = self.spans.get(&id)?;
        let mut copy = vec![0; span.bytes as usize];
        file.read_exact_at(&mut copy, span.offset.into()).ok()?;
        key.open(&id.0, &copy).ok().map(Bytes::from)
    }
}
