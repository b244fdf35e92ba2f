//! Pages that only a vision model can read: the picture that it gets, and the paragraphs in its answers.
//!
//! A model writes something for every page, so what cannot be right is kept out, with a warning: a blank
//! page is not shown to it, and an answer that loops or was cut off is dropped.

use izar_common::image::Size;
use serde::{Deserialize, Serialize};

use super::gaps::{Gap, Gaps};
use super::outline::{Block, Outline, flatten};
use super::{Content, Error, Format, html, markdown, pdf};
use crate::image::{self, Picture};

/// The most scanned pages of a document. A model takes seconds for each, and a new leader starts over.
pub(super) const PAGES: usize = 2000;

/// The most pixels that a model gets of a page: A4 at 200 dots an inch.
const PAGE_PIXELS: f64 = 4e6;

/// Ink is judged in squares of this many pixels a side, which hides grain and dust.
const CELL: usize = 4;

/// By how much of 255 a square with ink differs from the paper.
const INK_CONTRAST: u32 = 24;

/// A blank page has ink in at most one of this many squares: on A4, less than a digit.
const CELLS_PER_SPECK: usize = 20_000;

/// An answer loops if a piece of up to `LOOP_PERIOD` letters and digits occurs `LOOP_REPEATS` times in a
/// row, and these have at least `LOOP_CHARS`.
const LOOP_PERIOD: usize = 400;
const LOOP_REPEATS: usize = 10;
const LOOP_CHARS: usize = 200;

/// What a model has made of the scanned pages of a document.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Transcript {
    pub model: String,
    /// With their numbers, in order.
    pub pages: Vec<(u32, Page)>,
}

/// What became of one scanned page.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Page {
    /// The model's whole answer, as Markdown.
    Read(String),
    /// The answer reached the limit of tokens.
    CutOff,
    Blank,
    /// Its picture cannot be decoded.
    Damaged,
}

/// Returns a page of a PDF or an image file as a PNG, or `None` if it is blank. `page` counts from 1.
pub fn picture(file: &[u8], page: u32) -> Result<Option<Vec<u8>>, Error> {
    let picture = match Format::of_binary(file)? {
        Some(Format::Pdf) => pdf::picture(file, page, PAGE_PIXELS)?,
        _ => image::decode_page(file, page)?,
    };
    let scale = (PAGE_PIXELS / picture.size.pixels() as f64).sqrt();
    let Size { width, height } = picture.size;
    let picture = picture.shrink(scale * f64::from(width), scale * f64::from(height))?;
    Ok((!is_blank(&picture)).then(|| picture.to_png()))
}

/// Returns the paragraphs of the answers, which may be none.
pub fn read(transcript: &Transcript) -> Result<Content, Error> {
    let mut outline = Outline::default();
    let mut gaps = Gaps::default();
    for (number, page) in &transcript.pages {
        gaps.page = Some(*number);
        outline.push(Block::Page(*number))?;
        let blocks = match page {
            Page::Read(answer) => blocks(answer, &mut gaps).ok_or(Gap::UnreadPages),
            Page::CutOff => Err(Gap::UnreadPages),
            Page::Blank => Err(Gap::BlankPages),
            Page::Damaged => Err(Gap::DamagedScans),
        };
        match blocks {
            Ok(blocks) => blocks
                .into_iter()
                .try_for_each(|block| outline.push(block))?,
            Err(gap) => gaps.add(gap, 1),
        }
    }

    let mut paragraphs = outline.finish()?;
    for paragraph in &mut paragraphs {
        paragraph.read_by = Some(transcript.model.clone());
    }
    Ok(Content {
        paragraphs,
        warnings: gaps.into_warnings(),
        scans: Vec::new(),
    })
}

/// `None` if the answer has no text, or loops.
fn blocks(answer: &str, gaps: &mut Gaps) -> Option<Vec<Block>> {
    let blocks = html::read(&markdown::to_html(unfenced(answer)), gaps).ok()?;
    let text = flatten(&blocks);
    let characters: Vec<char> = text.chars().filter(|c| c.is_alphanumeric()).collect();
    (!characters.is_empty() && !loops(&characters)).then_some(blocks)
}

/// Many models put their whole answer into a block of code.
fn unfenced(answer: &str) -> &str {
    let answer = answer.trim();
    let inside = || {
        answer
            .strip_prefix("```")?
            .strip_suffix("```")?
            .split_once('\n')
    };
    inside().map_or(answer, |(_language, text)| text)
}

fn loops(text: &[char]) -> bool {
    (1..=LOOP_PERIOD.min(text.len())).any(|period| {
        let needed = LOOP_CHARS.max(LOOP_REPEATS * period) - period;
        let mut repeated = 0;
        text.iter().zip(&text[period..]).any(|(earlier, later)| {
            repeated = if earlier == later { repeated + 1 } else { 0 };
            repeated >= needed
        })
    })
}

/// Leaves out the outer 2 %, where a scanner's lid and the edge of the sheet cast shadows.
fn is_blank(picture: &Picture) -> bool {
    let (width, height) = (picture.size.width as usize, picture.size.height as usize);
    let starts = |side: usize| (side / 50..side - side / 50).step_by(CELL);
    let mut counts = [0_usize; 256];
    for top in starts(height) {
        for left in starts(width) {
            let (rows, columns) = (CELL.min(height - top), CELL.min(width - left));
            let mut sum = 0;
            for y in top..top + rows {
                for sample in &picture.rgb[3 * (y * width + left)..][..3 * columns] {
                    sum += usize::from(*sample);
                }
            }
            counts[sum / (3 * rows * columns)] += 1;
        }
    }

    let levels = || (0_u32..).zip(counts);
    let paper = levels()
        .max_by_key(|(_, count)| *count)
        .map_or(0, |(level, _)| level);
    let inked = levels().filter(|(level, _)| level.abs_diff(paper) > INK_CONTRAST);
    inked.map(|(_, count)| count).sum::<usize>() <= counts.iter().sum::<usize>() / CELLS_PER_SPECK
}
