//! Converts the items of a backup of format 0 while it is read, so that verifying and restoring see only
//! format 1. The rows come out last, because the first of them holds the hash of the audit trail.

use std::collections::VecDeque;

use anyhow::{Context, bail, ensure};
use izar_common::seal::MasterKey;
use izar_disk::SEGMENT_LIMIT;

use crate::Header;
use crate::archive::{Item, Summary};
use crate::format0::site::{self, Site};
use crate::format0::trail::Trail;

/// Takes old items in order, and gives new ones.
pub struct Converter {
    header: Header,
    rows: Vec<Vec<u8>>,
    /// The old audit segment that is being read.
    segment: Option<Vec<u8>>,
    trail: Trail,
}

impl Converter {
    /// Returns a converter if a backup's first item shows that it has format 0.
    pub fn detect(first: &Item, header: &Header, key: &MasterKey) -> Option<Self> {
        matches!(first, Item::Row(row) if site::is_old(row)).then(|| Self {
            header: header.clone(),
            rows: Vec::new(),
            segment: None,
            trail: Trail::new(header.site.clone(), key),
        })
    }

    /// Takes the next old item, and appends the new items that it completes.
    pub fn take(&mut self, item: Item, out: &mut VecDeque<Item>) -> anyhow::Result<()> {
        if let (Item::Piece(piece), Some(segment)) = (&item, &mut self.segment) {
            segment.extend_from_slice(piece);
            return Ok(());
        }
        if let Some(segment) = self.segment.take() {
            self.trail
                .read(&segment)
                .context("convert the audit trail")?;
            self.give_segments(out);
        }

        match item {
            Item::Row(row) => self.rows.push(row),
            Item::Segment { number, bytes } => {
                ensure!(bytes <= SEGMENT_LIMIT, "audit segment {number} is too long");
                self.segment = Some(Vec::new());
            }
            Item::File { .. } | Item::Piece(_) => out.push_back(item),
            Item::End(summary) => self.finish(summary, out)?,
            _ => bail!("it has rows of format 0, but items of a later format"),
        }
        Ok(())
    }

    fn finish(&mut self, summary: Summary, out: &mut VecDeque<Item>) -> anyhow::Result<()> {
        ensure!(
            site::digest(&self.rows)? == summary.digest,
            "the state does not match its fingerprint"
        );
        let site = Site::load(&self.header.site, &self.rows)?;
        self.trail.check_count(site.head.audit_seq)?;
        let state = site.finish(self.header.applied, self.trail.finish())?;

        self.give_segments(out);
        out.extend(state.rows().map(|row| Item::Row(row.value)));
        out.push_back(Item::End(Summary {
            digest: state.digest().hash,
            ..summary
        }));
        Ok(())
    }

    fn give_segments(&mut self, out: &mut VecDeque<Item>) {
        for (number, frames) in self.trail.complete.drain(..) {
            let bytes = frames.bytes().len() as u64;
            out.push_back(Item::Segment { number, bytes });
            out.push_back(Item::Piece(frames.bytes().to_vec()));
        }
    }
}
