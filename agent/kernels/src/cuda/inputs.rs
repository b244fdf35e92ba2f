//! All that the host tells a card about a step: tokens, numbers for each row, and tables of [`Keys`].
//!
//! They share one buffer, which one copy fills. The parts whose size depends only on the bucket come
//! first, so a graph finds them at fixed addresses. The lists of all tables follow.

use burn::tensor::{Bytes, Tensor};
use izar_common::chat::Token;

use super::cache::Keys;
use super::card::{Buffer, Card};
use super::step::bucket;
use crate::dry_run;

/// A dry run does not copy larger inputs. Only the rows of n-gram tables make them so large.
const DRY_WORDS: usize = 4 << 20;

/// Parts begin at multiples of this many words, as Vulkan demands.
const ALIGNMENT: usize = 64;

/// A step in host memory. Rows that fill its bucket get zeros, and no keys.
#[derive(Debug, Clone, Default)]
pub struct Inputs {
    pub tokens: Vec<Token>,
    /// Each is `[tokens, width]`.
    pub numbers: Vec<Vec<f32>>,
    pub tables: Vec<Table>,
    /// The lengths of its sequences together, for the ledger.
    pub positions: usize,
}

/// [`Keys`] in host memory.
#[derive(Debug, Clone)]
pub struct Table {
    /// For each row, its number of keys and where they begin in `lists`.
    rows: Vec<[usize; 2]>,
    lists: Vec<u32>,
    run: usize,
    limit: usize,
}

/// [`Inputs`] on a card.
#[derive(Debug, Clone)]
pub struct Staged {
    pub tokens: Buffer,
    pub numbers: Vec<Tensor<2>>,
    pub keys: Vec<Keys>,
    all: Buffer,
}

impl Table {
    /// An item of a list stands for `run` neighbouring slots. In a graph, no row has more than `limit`
    /// keys.
    pub fn new(run: usize, limit: usize) -> Self {
        Self {
            rows: Vec::new(),
            lists: Vec::new(),
            run,
            limit,
        }
    }

    /// Adds rows that share a list. Each is its number of keys, and the items that it skips.
    pub fn push(
        &mut self,
        list: impl IntoIterator<Item = u32>,
        rows: impl IntoIterator<Item = (usize, usize)>,
    ) {
        for (count, skipped) in rows {
            self.rows.push([count, self.lists.len() + skipped]);
        }
        self.lists.extend(list);
    }
}

impl Inputs {
    /// Copies the step to a card, without waiting.
    pub fn stage(&self, card: &Card) -> Staged {
        let most = |table: &Table| table.rows.iter().map(|row| row[0]).max().unwrap_or(0);
        let lists: usize = self.tables.iter().map(|table| table.lists.len()).sum();
        let words = self.layout().1 + lists;
        let staged = self.divide(card, card.growing(words), most);
        if !dry_run::is_on() || words <= DRY_WORDS {
            self.refill(card, &staged);
        }
        staged
    }

    /// Allocates room for any step of this bucket.
    pub(super) fn reserve(&self, card: &Card) -> Staged {
        let items = self.tables.iter().map(|table| table.limit / table.run + 1);
        let words = self.layout().1 + self.rows() * items.sum::<usize>();
        self.divide(card, card.lasting(4 * words), |table| table.limit)
    }

    /// Overwrites what [`Inputs::reserve`] has returned.
    pub(super) fn refill(&self, card: &Card, staged: &Staged) {
        let words = self.words();
        assert!(
            4 * words.len() <= staged.all.bytes,
            "a step fits its bucket"
        );
        card.client
            .write(&staged.all.handle, Bytes::from_elems(words));
    }

    /// The rows of the bucket.
    pub(super) fn rows(&self) -> usize {
        bucket(self.tokens.len())
    }

    /// Where each of the numbers, then each table begins, and where the lists do.
    fn layout(&self) -> (Vec<usize>, usize) {
        let size = |width: usize| (self.rows() * width).next_multiple_of(ALIGNMENT);
        let widths = self.numbers.iter().map(|all| all.len() / self.tokens.len());
        let mut starts = Vec::new();
        let mut end = size(1);
        for width in widths.chain(self.tables.iter().map(|_| 2)) {
            starts.push(end);
            end += size(width);
        }
        (starts, end)
    }

    fn words(&self) -> Vec<u32> {
        let (starts, end) = self.layout();
        let mut words = self.tokens.clone();
        for (numbers, start) in self.numbers.iter().zip(&starts) {
            words.resize(*start, 0);
            words.extend(numbers.iter().map(|number| number.to_bits()));
        }
        words.resize(end, 0);
        for (table, start) in self.tables.iter().zip(&starts[self.numbers.len()..]) {
            let lists = words.len() - start;
            for (row, [count, list]) in table.rows.iter().enumerate() {
                if *count > 0 {
                    words[start + 2 * row] = *count as u32;
                    words[start + 2 * row + 1] = (lists + list) as u32;
                }
            }
            words.extend(&table.lists);
        }
        words
    }

    fn divide(&self, card: &Card, all: Buffer, most: impl Fn(&Table) -> usize) -> Staged {
        let rows = self.rows();
        let (starts, _) = self.layout();
        let tensor = |(numbers, start): (&Vec<f32>, &usize)| {
            let width = numbers.len() / self.tokens.len();
            card.wrap(all.part(4 * start, 4 * rows * width), [rows, width])
        };
        let keys = |(table, start): (&Table, &usize)| Keys {
            table: all.part(4 * start, all.bytes - 4 * start),
            rows,
            run: table.run,
            most: most(table).max(1),
        };
        let tables = self.tables.iter().zip(&starts[self.numbers.len()..]);
        Staged {
            tokens: all.part(0, 4 * rows),
            numbers: self.numbers.iter().zip(&starts).map(tensor).collect(),
            keys: tables.map(keys).collect(),
            all,
        }
    }
}
