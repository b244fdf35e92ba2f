//! DeepSeek-OCR-2: each tile and the overview pass through [`sam`] and then [`queries`] by themselves.
//!
//! Neither has the attention of the shared blocks, so their states stay in host memory between products.
//! The order of operations is that of transformers, `modeling_deepseek_ocr2.py`. Checked against
//! `tests/golden/deepseek-ocr2`.

mod queries;
mod sam;

use std::sync::Arc;

use izar_common::image::Image;
use izar_formats::model::vision::deepseek_ocr2::{self as shape, END, MERGE, VIEWS};

use super::FOREIGN;
use super::reader::Reader;
use super::view::View;
use crate::Error;
use crate::images::{Encoding, Features, Tower};
use queries::Queries;
use sam::Sam;

/// Indexes into [`VIEWS`].
const OVERVIEW: usize = 0;
const TILE: usize = 1;

pub struct DeepSeekOcr2 {
    patch: usize,
    sam: Sam,
    queries: Queries,
    /// The embedding after an image.
    end: Vec<f32>,
    bytes: usize,
}

/// A tile or the overview.
struct Square<'a> {
    kind: usize,
    view: View<'a>,
    corner: [usize; 2],
}

impl DeepSeekOcr2 {
    pub fn load(reader: &Reader<'_>, shape: &shape::DeepSeekOcr2) -> Result<Self, Error> {
        Ok(Self {
            patch: shape.patch,
            sam: Sam::load(reader, shape)?,
            queries: Queries::load(reader, shape)?,
            end: reader.values(END, &[shape.width])?,
            bytes: reader.bytes(),
        })
    }

    /// The tiles, row by row, and then the overview.
    fn squares<'a>(&self, image: &'a Image) -> Result<Vec<Square<'a>>, String> {
        let views = View::all(image)?;
        let mut squares = Vec::new();
        for (index, &view) in views.iter().enumerate() {
            let kind = if index + 1 == views.len() {
                OVERVIEW
            } else {
                TILE
            };
            let side = VIEWS[kind].0 * self.patch;
            if !view.width.is_multiple_of(side) || !view.height.is_multiple_of(side) {
                return Err(FOREIGN.to_owned());
            }
            for y in (0..view.height).step_by(side) {
                let corners = (0..view.width).step_by(side).map(|x| [x, y]);
                squares.extend(corners.map(|corner| Square { kind, view, corner }));
            }
        }
        let tokens = squares
            .iter()
            .map(|square| (VIEWS[square.kind].0 / MERGE).pow(2));
        match tokens.sum::<usize>() + 1 == image.tokens as usize {
            true => Ok(squares),
            false => Err(FOREIGN.to_owned()),
        }
    }
}

impl Tower for DeepSeekOcr2 {
    fn encode(self: Arc<Self>, image: Image) -> Encoding {
        Box::pin(async move {
            let mut values = Vec::new();
            for square in self.squares(&image)? {
                let shrunk = self.sam.encode(&square).await;
                values.extend(self.queries.answer(square.kind, shrunk).await);
            }
            values.extend(&self.end);
            let width = self.end.len();
            Ok(Features { width, values })
        })
    }

    fn weight_bytes(&self) -> usize {
        self.bytes
    }
}
