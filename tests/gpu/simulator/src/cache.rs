//! A card's second-level cache: 40 MB in lines of four sectors, of which the least recently used leaves.

use std::collections::{HashMap, VecDeque};

const LINES: usize = 40_000_000 / 128;
/// Lines whose states are allocated together.
const PAGE: u64 = 1 << 14;

/// In sectors.
#[derive(Debug, Default, Clone, Copy)]
pub struct Traffic {
    /// Those that are read from memory, or must be written to it sooner or later.
    pub moved: u64,
    /// Those that are read before anything else has touched them: weights, keys and values.
    pub needed: u64,
}

#[derive(Default)]
pub struct Cache {
    pub traffic: Traffic,
    pages: HashMap<u64, usize>,
    last_page: (u64, usize),
    lines: Vec<Line>,
    /// Every use, oldest first. Only the latest of a line counts.
    uses: VecDeque<(u32, u32)>,
    resident: usize,
}

/// With a bit for each sector.
#[derive(Default, Clone, Copy)]
struct Line {
    uses: u32,
    present: u8,
    changed: u8,
    touched: u8,
}

impl Cache {
    pub fn touch(&mut self, sector: u64, is_store: bool) {
        let index = self.index(sector / 4);
        let bit = 1 << (sector % 4);
        let line = &mut self.lines[index];
        let known = if is_store { line.changed } else { line.present };
        self.traffic.moved += u64::from(known & bit == 0);
        self.traffic.needed += u64::from(!is_store && line.touched & bit == 0);
        self.resident += usize::from(line.present == 0);
        line.present |= bit;
        line.touched |= bit;
        line.changed |= bit * u8::from(is_store);
        if self.uses.back() != Some(&(index as u32, line.uses)) {
            line.uses += 1;
            self.uses.push_back((index as u32, line.uses));
        }
        while self.resident > LINES {
            let (oldest, uses) = self.uses.pop_front().expect("each resident line has a use");
            let line = &mut self.lines[oldest as usize];
            if line.uses == uses {
                line.present = 0;
                line.changed = 0;
                self.resident -= 1;
            }
        }
    }

    fn index(&mut self, line: u64) -> usize {
        if self.last_page.0 != line / PAGE {
            let start = *self.pages.entry(line / PAGE).or_insert(self.lines.len());
            self.lines
                .resize(self.lines.len().max(start + PAGE as usize), Line::default());
            self.last_page = (line / PAGE, start);
        }
        self.last_page.1 + (line % PAGE) as usize
    }
}
