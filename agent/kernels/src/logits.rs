//! The result of a step. On a card it stays there, unless somebody asks for its numbers.

use std::sync::OnceLock;

use burn::tensor::Tensor;
use izar_common::chat::Token;

#[cfg(feature = "gpu")]
use crate::cuda::Card;
use crate::{Backend, Draw, Ops};

/// Logits `[rows, vocabulary]`, with one row for each requested token, in the batch's order. Use them
/// before the model's next step.
#[derive(Debug, Clone)]
pub struct Logits {
    values: OnceLock<Vec<f32>>,
    rows: usize,
    vocabulary: usize,
    #[cfg(feature = "gpu")]
    card: Option<(Card, Tensor<2>)>,
}

impl Logits {
    pub fn new(values: Vec<f32>, vocabulary: usize) -> Self {
        assert!(
            vocabulary > 0 && values.len().is_multiple_of(vocabulary),
            "logits are whole rows"
        );
        Self {
            rows: values.len() / vocabulary,
            values: values.into(),
            vocabulary,
            #[cfg(feature = "gpu")]
            card: None,
        }
    }

    /// Takes the first `rows` rows of a tensor. Only a card has more.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn of(ops: &Ops, logits: Tensor<2>, rows: usize) -> Self {
        let vocabulary = logits.dims()[1];
        match &ops.backend {
            Backend::Reference | Backend::Cpu(_) => Self::new(crate::values(logits), vocabulary),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => Self {
                values: OnceLock::new(),
                rows,
                vocabulary,
                card: Some((card.clone(), logits)),
            },
        }
    }

    /// Returns the rows. A card's are copied at the first call, which waits for the step.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = &[f32]> {
        let values = self.values.get_or_init(|| {
            #[cfg(feature = "gpu")]
            if let Some((_, logits)) = &self.card {
                return crate::values(logits.clone());
            }
            unreachable!("logits are on the host or on a card")
        });
        values.chunks_exact(self.vocabulary).take(self.rows)
    }

    /// Returns some rows. A card's are copied into `copy`, which waits for the step, and no others are.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables, clippy::ptr_arg))]
    pub fn rows_at<'a>(&'a self, rows: &[usize], copy: &'a mut Vec<f32>) -> Vec<&'a [f32]> {
        if rows.is_empty() {
            return Vec::new();
        }
        #[cfg(feature = "gpu")]
        if let Some((card, logits)) = &self.card {
            *copy = card.read_rows(logits.clone(), rows);
            return copy.chunks_exact(self.vocabulary).collect();
        }
        let all: Vec<_> = self.rows().collect();
        rows.iter().map(|row| all[*row]).collect()
    }

    pub fn vocabulary(&self) -> usize {
        self.vocabulary
    }

    /// Whether they are on a card, which then also draws from them.
    pub fn is_on_card(&self) -> bool {
        #[cfg(feature = "gpu")]
        return self.card.is_some();
        #[cfg(not(feature = "gpu"))]
        false
    }

    /// Waits for the token of each draw. A draw has none if no allowed logit is a number.
    ///
    /// Panics unless the logits are on a card.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn draw_on_card(&self, draws: &[Draw]) -> Vec<Option<Token>> {
        #[cfg(feature = "gpu")]
        if let Some((card, logits)) = &self.card {
            return card.draw(logits.clone(), draws);
        }
        unreachable!("the host draws from its own logits")
    }

    /// Like [`Ops::finish`], for logits that nobody will read.
    pub fn finish(self) {
        #[cfg(feature = "gpu")]
        if let Some((card, logits)) = &self.card {
            card.check(logits.clone());
        }
    }
}

impl PartialEq for Logits {
    fn eq(&self, other: &Self) -> bool {
        self.rows().eq(other.rows())
    }
}

impl Drop for Logits {
    fn drop(&mut self) {
        self.values
            .take()
            .into_iter()
            .for_each(crate::cpu::memory::spare);
    }
}
