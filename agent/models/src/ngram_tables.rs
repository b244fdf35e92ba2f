//! The n-gram tables of one replica of V4.1: where their rows are read, and how its GPUs share the rows of a step.
//!
//! The tables start on disk, and [`NgramTables::load_into_memory`] copies them, decrypted and in their stored format.
//! So a row has the same bits in both places. `v4::engram` decides which rows a step needs.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};

use izar_formats::model::weights::{OnDiskMatrix, StoredBytes};
use izar_kernels::cpu::pool;
use izar_kernels::dry_run;
use rayon::prelude::*;

use super::Error;

/// Counts the rows that this process has looked up, also in a dry run.
pub static NGRAM_ROW_COUNTER: AtomicU64 = AtomicU64::new(0);

/// What one thread reads and decrypts at once.
const READ_BYTES: usize = 1 << 20;

/// What all threads read between two calls that report progress.
const BATCH_BYTES: usize = 256 * READ_BYTES;

/// The rows that a step needs from one table. Those of an image are `None`.
pub type NgramRowIds = Vec<Option<u64>>;

/// The tables of a model. It is empty until a model that has some is built with it.
pub struct NgramTables {
    /// The ranks that call [`NgramTables::read_once`] in each step.
    readers: usize,
    /// Each table with its number of rows.
    on_disk: OnceLock<Vec<(OnDiskMatrix, u64)>>,
    in_memory: OnceLock<Vec<OnDiskMatrix>>,
    /// The steps that not all readers have reached. Ranks wait for each other in every step, so there are few.
    pending_steps: Mutex<Vec<PendingStep>>,
}

struct PendingStep {
    row_ids: Vec<NgramRowIds>,
    embeddings: Arc<[Vec<f32>]>,
    readers_left: usize,
}

enum LoadInterruption {
    Declined,
    Failed(io::Error),
}

impl NgramTables {
    /// `readers` is the number of GPUs that share the tables; 1 on CPUs.
    pub fn new(readers: usize) -> Self {
        Self {
            readers,
            on_disk: OnceLock::new(),
            in_memory: OnceLock::new(),
            pending_steps: Mutex::default(),
        }
    }

    /// The memory that the tables take once they are loaded.
    pub fn bytes(&self) -> u64 {
        let tables = self.on_disk.get().into_iter().flatten();
        tables.map(|(table, rows)| table.stored_bytes(*rows)).sum()
    }

    /// Copies the tables into memory. Before each batch, `may_continue` gets the bytes that are done; if it returns
    /// false, they are freed, and the tables stay on disk.
    pub fn load_into_memory(&self, may_continue: &mut dyn FnMut(u64) -> bool) -> Result<(), Error> {
        let mut done_bytes = 0;
        let mut copy = |stored: StoredBytes<'_>| copy_bytes(&stored, &mut done_bytes, may_continue);
        let tables = self.on_disk.get().into_iter().flatten();
        let loaded: Result<Vec<_>, _> = tables
            .map(|(table, rows)| table.copy_to_memory(*rows, &mut copy))
            .collect();
        match loaded {
            Ok(tables) => {
                self.in_memory.get_or_init(|| tables);
                Ok(())
            }
            Err(LoadInterruption::Declined) => Ok(()),
            Err(LoadInterruption::Failed(source)) => {
                let file = "the n-gram tables".to_owned();
                Err(izar_formats::model::Error::Read { file, source }.into())
            }
        }
    }

    /// Names the tables in the model's files, with their numbers of rows. All ranks have the same.
    pub(crate) fn attach(&self, tables: Vec<OnDiskMatrix>, sizes: Vec<usize>) {
        let sizes = sizes.into_iter().map(|rows| rows as u64);
        self.on_disk
            .get_or_init(|| tables.into_iter().zip(sizes).collect());
    }

    /// Has the operating system fetch a step's rows of all tables at once, if they are on disk.
    pub(crate) fn prefetch(&self, row_ids: &[NgramRowIds]) {
        if self.in_memory.get().is_some() || dry_run::is_on() {
            return;
        }
        for (index, row_ids) in row_ids.iter().enumerate() {
            let table = self.table(index);
            for row in row_ids.iter().flatten() {
                table.prefetch(*row);
            }
        }
    }

    /// Returns rows of one table, `[rows, head_dim]`. Panics if the disk fails, which restarts the worker.
    pub(crate) fn read(&self, index: usize, row_ids: &[Option<u64>], head_dim: usize) -> Vec<f32> {
        NGRAM_ROW_COUNTER.fetch_add(row_ids.len() as u64, Relaxed);
        let mut embeddings = vec![0.0; row_ids.len() * head_dim];
        if dry_run::is_on() {
            return embeddings;
        }
        let table = self.table(index);
        pool::for_each_chunk(&mut embeddings, head_dim, |at, row| {
            // Zeros are projected to zeros, which leave the streams as they are.
            let Some(row_id) = row_ids[at] else { return };
            match table.read_row(row_id) {
                Ok(values) => row.copy_from_slice(&values),
                Err(error) => panic!("cannot read an n-gram table: {error}"),
            }
        });
        embeddings
    }

    /// Returns a step's rows of all tables. Every reader must ask: the first looks them up, and the others wait for it.
    pub fn read_once(&self, row_ids: &[NgramRowIds], head_dim: usize) -> Arc<[Vec<f32>]> {
        let mut steps = self
            .pending_steps
            .lock()
            .expect("another GPU can read the n-gram tables");
        let found = steps.iter().position(|step| step.row_ids == row_ids);
        let at = found.unwrap_or_else(|| {
            self.prefetch(row_ids);
            let tables = row_ids.iter().enumerate();
            steps.push(PendingStep {
                row_ids: row_ids.to_vec(),
                embeddings: tables
                    .map(|(index, row_ids)| self.read(index, row_ids, head_dim))
                    .collect(),
                readers_left: self.readers,
            });
            steps.len() - 1
        });

        steps[at].readers_left -= 1;
        if steps[at].readers_left == 0 {
            steps.remove(at).embeddings
        } else {
            steps[at].embeddings.clone()
        }
    }

    fn table(&self, index: usize) -> &OnDiskMatrix {
        match self.in_memory.get() {
            Some(tables) => &tables[index],
            None => &self.on_disk.get().expect("a model has attached its tables")[index].0,
        }
    }
}

// The content is hundreds of gigabytes, and may be secret.
impl fmt::Debug for NgramTables {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "NgramTables({} bytes)", self.bytes())
    }
}

/// Reads a tensor on all threads. Its memory becomes resident batch by batch.
fn copy_bytes(
    stored: &StoredBytes<'_>,
    done_bytes: &mut u64,
    may_continue: &mut dyn FnMut(u64) -> bool,
) -> Result<Vec<u8>, LoadInterruption> {
    // Ask before allocating: Linux refuses far more than it has, and that would end the process.
    if !may_continue(*done_bytes) {
        return Err(LoadInterruption::Declined);
    }
    let mut copy = vec![0; stored.length as usize];
    for (batch_index, batch) in copy.chunks_mut(BATCH_BYTES).enumerate() {
        if batch_index > 0 && !may_continue(*done_bytes) {
            return Err(LoadInterruption::Declined);
        }
        let batch_offset = batch_index * BATCH_BYTES;
        let pieces = batch.par_chunks_mut(READ_BYTES).enumerate();
        pieces
            .try_for_each(|(index, piece)| {
                stored.read_into((batch_offset + index * READ_BYTES) as u64, piece)
            })
            .map_err(LoadInterruption::Failed)?;
        stored.evict(batch_offset as u64, batch.len() as u64);
        *done_bytes += batch.len() as u64;
    }
    Ok(copy)
}
