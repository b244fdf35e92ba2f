//! OCR of pages that only a vision model can read: the image that it gets, and the paragraphs in its answers.
//!
//! A model writes something for every page, so what cannot be right is kept out, with a warning: a blank
//! page is not shown to it, and an answer that loops or was cut off is dropped.

use izar_common::image::ImageSize;
use serde::{Deserialize, Serialize};

use super::outline::{ParagraphOutlineBuilder, ParsedBlock, flatten};
use super::warnings::{WarningCollector, WarningKind};
use super::{DocumentContent, DocumentFormat, Error, html, markdown, pdf};
use crate::image::{self, DecodedPicture};

/// The most scanned pages of a document. A model takes seconds for each, and a new leader starts over.
pub(super) const MAX_OCR_PAGES_PER_DOCUMENT: usize = 2000;

/// The most pixels that a model gets of a page: A4 at 200 dots an inch.
const MAX_OCR_PAGE_PIXELS: f64 = 4e6;

/// Ink is measured in square tiles of this many pixels a side, which hides grain and dust.
const INK_TILE_SIDE_PIXELS: usize = 4;

/// By how much, out of 255, a tile with ink differs from the paper.
const MIN_INK_CONTRAST: usize = 24;

/// A blank page has ink in at most one of this many tiles: on A4, less than a digit.
const BLANK_PAGE_MIN_TILES_PER_INKED_TILE: usize = 20_000;

/// An answer loops if a sequence of up to `MAX_OCR_LOOP_PERIOD` letters and digits occurs `MIN_OCR_LOOP_REPEATS` times
/// in a row, and the repetitions have at least `MIN_OCR_LOOP_CHARS` characters.
const MAX_OCR_LOOP_PERIOD: usize = 400;
const MIN_OCR_LOOP_REPEATS: usize = 10;
const MIN_OCR_LOOP_CHARS: usize = 200;

/// A vision model's transcription of the scanned pages of a document.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OcrTranscript {
    pub model: String,
    /// The pages with their numbers, in order.
    pub pages: Vec<(u32, OcrPageResult)>,
}

/// The outcome of OCR for one scanned page.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum OcrPageResult {
    /// The model's whole answer, as Markdown.
    Read(String),
    /// The answer reached the limit of tokens.
    CutOff,
    Blank,
    /// Its picture cannot be decoded.
    Damaged,
}

/// A small square of a page's picture, by the pixel at its centre.
pub(super) struct InkTile {
    pub x: usize,
    pub y: usize,
    pub has_ink: bool,
}

/// Returns a page of a PDF or an image file as a PNG, or `None` if it is blank. `page` counts from 1.
pub fn page_to_png(file: &[u8], page: u32) -> Result<Option<Vec<u8>>, Error> {
    let picture = match DocumentFormat::detect_binary(file)? {
        Some(DocumentFormat::Pdf) => pdf::render_page(file, page, MAX_OCR_PAGE_PIXELS)?,
        _ => image::decode_page(file, page)?,
    };
    let scale = (MAX_OCR_PAGE_PIXELS / picture.size.pixels() as f64).sqrt();
    let ImageSize { width, height } = picture.size;
    let picture = picture.shrink(scale * f64::from(width), scale * f64::from(height))?;
    Ok((!is_blank(&picture)).then(|| picture.to_png()))
}

/// Returns the paragraphs of the answers, which may be none.
pub fn parse_transcript(transcript: &OcrTranscript) -> Result<DocumentContent, Error> {
    let mut builder = ParagraphOutlineBuilder::default();
    let mut warnings = WarningCollector::default();
    for (number, page) in &transcript.pages {
        warnings.page = Some(*number);
        builder.push(ParsedBlock::StandalonePage(*number))?;
        let blocks = match page {
            OcrPageResult::Read(answer) => {
                parse_answer(answer, &mut warnings).ok_or(WarningKind::UnreadPages)
            }
            OcrPageResult::CutOff => Err(WarningKind::UnreadPages),
            OcrPageResult::Blank => Err(WarningKind::BlankPages),
            OcrPageResult::Damaged => Err(WarningKind::DamagedScans),
        };
        match blocks {
            Ok(blocks) => blocks
                .into_iter()
                .try_for_each(|block| builder.push(block))?,
            Err(gap) => warnings.add(gap, 1),
        }
    }

    let mut paragraphs = builder.finish()?;
    for paragraph in &mut paragraphs {
        paragraph.read_by = Some(transcript.model.clone());
    }
    Ok(DocumentContent {
        paragraphs,
        warnings: warnings.into_warnings(),
        scans: Vec::new(),
    })
}

/// `None` if the answer has no text, or loops.
fn parse_answer(answer: &str, warnings: &mut WarningCollector) -> Option<Vec<ParsedBlock>> {
    let blocks = html::read(&markdown::to_html(strip_code_fence(answer)), warnings).ok()?;
    let text = flatten(&blocks);
    let characters: Vec<char> = text.chars().filter(|c| c.is_alphanumeric()).collect();
    (!characters.is_empty() && !has_repetition_loop(&characters)).then_some(blocks)
}

/// Many models put their whole answer into a fenced code block.
fn strip_code_fence(answer: &str) -> &str {
    let answer = answer.trim();
    let inside = || {
        answer
            .strip_prefix("```")?
            .strip_suffix("```")?
            .split_once('\n')
    };
    inside().map_or(answer, |(_language, text)| text)
}

fn has_repetition_loop(text: &[char]) -> bool {
    (1..=MAX_OCR_LOOP_PERIOD.min(text.len())).any(|period| {
        let needed = MIN_OCR_LOOP_CHARS.max(MIN_OCR_LOOP_REPEATS * period) - period;
        let mut repeated = 0;
        text.iter().zip(&text[period..]).any(|(earlier, later)| {
            repeated = if earlier == later { repeated + 1 } else { 0 };
            repeated >= needed
        })
    })
}

fn is_blank(picture: &DecodedPicture) -> bool {
    let tiles = measure_ink(picture);
    let inked = tiles.iter().filter(|tile| tile.has_ink).count();
    inked <= tiles.len() / BLANK_PAGE_MIN_TILES_PER_INKED_TILE
}

/// Leaves out the outer 2 %, where a scanner's lid and the edge of the sheet cast shadows.
pub(super) fn measure_ink(picture: &DecodedPicture) -> Vec<InkTile> {
    let width = picture.size.width as usize;
    let height = picture.size.height as usize;
    let starts = |side: usize| (side / 50..side - side / 50).step_by(INK_TILE_SIDE_PIXELS);
    let mut histogram = [0_usize; 256];
    let mut levels = Vec::new();
    for top in starts(height) {
        for left in starts(width) {
            let rows = INK_TILE_SIDE_PIXELS.min(height - top);
            let columns = INK_TILE_SIDE_PIXELS.min(width - left);
            let mut sum = 0;
            for y in top..top + rows {
                for sample in &picture.rgb[3 * (y * width + left)..][..3 * columns] {
                    sum += usize::from(*sample);
                }
            }
            let level = sum / (3 * rows * columns);
            histogram[level] += 1;
            levels.push((left + columns / 2, top + rows / 2, level));
        }
    }

    let paper = (0..histogram.len()).max_by_key(|level| histogram[*level]);
    let to_tile = |(x, y, level): (usize, usize, usize)| InkTile {
        x,
        y,
        has_ink: level.abs_diff(paper.unwrap_or(0)) > MIN_INK_CONTRAST,
    };
    levels.into_iter().map(to_tile).collect()
}
