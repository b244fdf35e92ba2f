//! Sends a backup and its bases to a controller in one request body. The files stay sealed, so the sender needs no key.
//!
//! ```text
//! body     section with the preamble, JSON | section with the backup | a section for each base, newest first
//! section  (length u32 | bytes) … | 0 u32
//! ```

use std::cell::RefCell;
use std::io::{self, Read, Write};
use std::rc::Rc;

use anyhow::{Context, ensure};
use izar_admin_types::project_restore::ItemSelection;
use izar_common::seal::MasterKey;
use serde::{Deserialize, Serialize};

use crate::archive::ArchiveReader;
use crate::chain::{self, BackupChain, MAX_CHAIN_LENGTH, SiblingFileOpener};
use crate::{BackupHeader, BaseBackupRef};

/// The most bytes that are written at once.
const UPLOAD_CHUNK_BYTES: u64 = 256 << 10;
/// Enough for over 20,000 ids.
const MAX_PREAMBLE_BYTES: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
struct UploadPreamble {
    selection: ItemSelection,
    bases: Vec<BaseBackupRef>,
}

/// Reads one section of a body.
pub struct SectionReader(Rc<RefCell<UploadedBody>>);

struct UploadedBody {
    input: Box<dyn Read>,
    /// What is left of the current chunk; `None` at the end of a section.
    chunk_bytes: Option<usize>,
}

/// Writes the body for the backup `name`.
pub fn write(
    selection: ItemSelection,
    name: &str,
    open: SiblingFileOpener<'_>,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let header_of = |name: &str| anyhow::Ok(BackupHeader::read(&mut open(name)?)?.0);
    let bases = chain::resolve_bases(&header_of(name)?, header_of)?;
    let preamble = UploadPreamble { selection, bases };
    write_section(&serde_json::to_vec(&preamble)?[..], out)?;
    write_section(open(name)?, out)?;
    for base in &preamble.bases {
        write_section(open(&base.name)?, out).with_context(|| format!("read {}", base.name))?;
    }
    Ok(())
}

/// Reads a body, and passes its backup to `read_chain`.
pub fn read<T>(
    input: impl Read + 'static,
    key: &MasterKey,
    read_chain: impl FnOnce(BackupChain<'_, SectionReader>) -> anyhow::Result<T>,
) -> anyhow::Result<(ItemSelection, T)> {
    let body = Rc::new(RefCell::new(UploadedBody {
        input: Box::new(input),
        chunk_bytes: None,
    }));
    let next_section = || -> io::Result<SectionReader> {
        io::copy(&mut SectionReader(body.clone()), &mut io::sink())?;
        body.borrow_mut().chunk_bytes = Some(0);
        Ok(SectionReader(body.clone()))
    };
    let UploadPreamble { selection, bases } =
        serde_json::from_reader(next_section()?.take(MAX_PREAMBLE_BYTES)).context(
            "the request is not from `izar projects restore`, or selects with more than 1 MiB of ids and names",
        )?;
    ensure!(
        bases.len() < MAX_CHAIN_LENGTH,
        "its chain has more than {MAX_CHAIN_LENGTH} backups"
    );

    // A chain reads its bases in the order of their sections, and checks that each is the right one.
    let open_base = |_: &str| -> anyhow::Result<Box<dyn Read>> { Ok(Box::new(next_section()?)) };
    let chain = BackupChain {
        newest: ArchiveReader::open(next_section()?, key)?,
        bases,
        key,
        open_sibling: &open_base,
    };
    Ok((selection, read_chain(chain)?))
}

fn write_section(mut input: impl Read, out: &mut impl Write) -> io::Result<()> {
    loop {
        let mut chunk = Vec::new();
        let length = input
            .by_ref()
            .take(UPLOAD_CHUNK_BYTES)
            .read_to_end(&mut chunk)?;
        out.write_all(&(length as u32).to_be_bytes())?;
        out.write_all(&chunk)?;
        if length == 0 {
            return Ok(());
        }
    }
}

impl Read for SectionReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let body = &mut *self.0.borrow_mut();
        if body.chunk_bytes == Some(0) {
            let mut length = [0; 4];
            body.input.read_exact(&mut length)?;
            body.chunk_bytes = Some(u32::from_be_bytes(length) as usize).filter(|bytes| *bytes > 0);
        }
        let Some(chunk_bytes) = &mut body.chunk_bytes else {
            return Ok(0);
        };
        let count = buffer.len().min(*chunk_bytes);
        body.input.read_exact(&mut buffer[..count])?;
        *chunk_bytes -= count;
        Ok(count)
    }
}
