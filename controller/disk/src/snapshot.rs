//! One commit of the state, for any thread to read without the state's lock and with bounded memory.
//!
//! redb reuses no page while an older commit is being read, so the file grows while a snapshot lives.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use izar_common::id::{SiteId, TenantId};
use izar_common::wire;
use izar_state::base::rows::{self, Row};
use izar_state::base::text::TextId;
use izar_state::conversations::Exchange;
use izar_state::conversations::background::Background;
use izar_state::items::Part;
use izar_state::{Digest, State};
use izar_tables::{Direction, Key, Span};
use redb::{ReadTransaction, ReadableDatabase};

use super::commit::{Disk, Source};
use super::reindex::Stamp;
use super::sum::Sum;
use super::{HEAD, Head, META};

/// Cheap to take and to clone. It keeps the database open. Its methods block on the disk.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub(super) disk: Arc<Disk>,
    applied: u64,
}

/// A text that a row names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedText {
    /// The key of that row.
    pub row: Vec<u8>,
    pub tenant: TenantId,
    pub id: TextId,
}

impl Snapshot {
    pub(super) fn newest(source: &Arc<Source>) -> Result<Self> {
        Self::of(source, &source.database.begin_read()?)
    }

    pub(super) fn of(source: &Arc<Source>, transaction: &ReadTransaction) -> Result<Self> {
        let head = transaction.open_table(META)?.get(HEAD)?;
        let head = head.context("the state has no record of the last applied entry")?;
        Ok(Self {
            applied: wire::decode::<Head>(head.value())?.0.applied,
            disk: Disk::new(source.clone(), transaction)?,
        })
    }

    /// Index of the last entry that it contains.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Every row, in the order of their keys. Ends with an error if any is missing.
    pub fn rows(&self) -> impl Iterator<Item = Result<Row>> {
        let mut rows = self.scan(Span::rows());
        let mut sum = Some(Sum::default());
        std::iter::from_fn(move || match rows.next() {
            Some(Ok(row)) => {
                sum.as_mut()?.toggle(&row.value);
                Some(Ok(row))
            }
            Some(failed) => sum.take().and(Some(failed)),
            None => self.check_sum(sum.take()?).err().map(Err),
        })
    }

    /// The same as [`State::digest`].
    pub fn digest(&self) -> Result<Digest> {
        let mut hasher = Default::default();
        for row in self.rows() {
            row?.hash_into(&mut hasher);
        }
        Ok(Digest {
            applied: self.applied,
            hash: hasher.finish(),
        })
    }

    /// The texts of the rows whose keys follow `after`, in the order of those keys.
    pub fn texts(&self, after: &[u8]) -> impl Iterator<Item = Result<NamedText>> + use<'_> {
        let from = Key(after.to_vec()).bytes(&[0]);
        let kinds = [
            Key::row::<Exchange>(),
            Key::row::<Background>(),
            Key::row::<Part>(),
        ];
        let spans = kinds.map(|kind| kind.all().from(from.clone()));
        let rows = spans.into_iter().flat_map(|span| self.scan(span));
        rows.map(|row| {
            let Row { key: row, value } = row?;
            let text = izar_state::describe(&value)?.text;
            let (tenant, id, _) = text.context("the row names no text")?;
            Ok(NamedText { row, tenant, id })
        })
    }

    /// Checks up to `limit` rows and index entries whose keys follow `after`. Returns the last key and
    /// the bytes that it read, or `None` at the end.
    pub fn check(&self, after: &[u8], limit: usize) -> Result<Option<(Vec<u8>, u64)>> {
        let from = Key(after.to_vec()).bytes(&[0]);
        let spans = [Span::rows(), Span::indexes()].map(|span| span.from(from.clone()));
        let mut last = None;
        let mut bytes = 0;
        for row in spans
            .into_iter()
            .flat_map(|span| self.scan(span))
            .take(limit)
        {
            let Row { key, value } = row?;
            bytes += (key.len() + value.len()) as u64;
            last = Some((key, bytes));
        }
        Ok(last)
    }

    /// Loads the rows that live in memory. The state reads the others from this snapshot.
    pub fn state(&self) -> Result<State> {
        self.state_of(self.head()?.site)
    }

    /// Like `state`, but without recent turns, usage and nonces, so that it takes little memory.
    pub fn outline(&self) -> Result<State> {
        self.load(self.head()?.site, izar_state::outline_spans())
    }

    /// Lets the state of the same store read from this commit, and free the changes that are in it.
    pub fn advance(&self, state: &mut State) {
        state.bulk().advance(self.disk.clone(), self.applied);
    }

    pub(super) fn state_of(&self, site: SiteId) -> Result<State> {
        self.load(site, izar_state::resident_spans())
    }

    fn load(&self, site: SiteId, spans: impl Iterator<Item = Span>) -> Result<State> {
        self.head()?;
        let mut state = State::from_rows(site, self.applied, std::iter::empty::<&[u8]>())?;
        self.advance(&mut state);
        for row in spans.flat_map(|span| self.scan(span)) {
            state.load(&row?.value)?;
        }
        Ok(state)
    }

    pub(super) fn scan(&self, span: Span) -> impl Iterator<Item = Result<Row>> {
        let entries = self.disk.scan(span, Direction::Up);
        entries.map(|entry| entry.map(Row::from))
    }

    fn head(&self) -> Result<izar_state::base::head::Head> {
        let frame = self.disk.get(&Key::row::<izar_state::base::head::Head>())?;
        Ok(wire::decode(&frame.ok_or(rows::Error::NoHead)?)?.0)
    }

    fn check_sum(&self, sum: Sum) -> Result<()> {
        match Stamp::read(self)?.is_some_and(|stamp| stamp.sum == sum) {
            true => Ok(()),
            false => Err(anyhow!("rows are missing").context(self.disk.unreadable())),
        }
    }
}
