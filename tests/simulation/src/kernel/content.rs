//! The bytes of a file. Copies share their pages, so a sync or a snapshot costs little.

use std::sync::Arc;

const PAGE: usize = 4096;

/// A sparse file.
#[derive(Debug, Clone, Default)]
pub struct Content {
    /// `None` for a page of zeros.
    pages: Vec<Option<Arc<[u8; PAGE]>>>,
    length: usize,
}

impl Content {
    pub fn len(&self) -> usize {
        self.length
    }

    /// Returns how many bytes it has read.
    pub fn read(&self, offset: usize, into: &mut [u8]) -> usize {
        let count = into.len().min(self.length.saturating_sub(offset));
        let mut done = 0;
        while done < count {
            let start = (offset + done) % PAGE;
            let piece = &mut into[done..count.min(done + PAGE - start)];
            match &self.pages[(offset + done) / PAGE] {
                Some(page) => piece.copy_from_slice(&page[start..start + piece.len()]),
                None => piece.fill(0),
            }
            done += piece.len();
        }
        count
    }

    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.resize(self.length.max(offset + bytes.len()));
        let mut done = 0;
        while done < bytes.len() {
            let start = (offset + done) % PAGE;
            let piece = &bytes[done..bytes.len().min(done + PAGE - start)];
            let page =
                self.pages[(offset + done) / PAGE].get_or_insert_with(|| Arc::new([0; PAGE]));
            Arc::make_mut(page)[start..start + piece.len()].copy_from_slice(piece);
            done += piece.len();
        }
    }

    pub fn resize(&mut self, length: usize) {
        self.pages.resize(length.div_ceil(PAGE), None);
        if length < self.length
            && let Some(Some(last)) = self.pages.get_mut(length / PAGE)
        {
            Arc::make_mut(last)[length % PAGE..].fill(0);
        }
        self.length = length;
    }

    /// The pages that were ever written, one after the other.
    pub fn written(&self) -> Vec<u8> {
        let pages: Vec<&[u8]> = self.pages.iter().flatten().map(|page| &page[..]).collect();
        pages.concat()
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    #[test]
    fn a_file_behaves_like_a_vector() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut content = Content::default();
        let mut model = Vec::new();
        for _ in 0..500 {
            let offset = random.random_range(0..4 * PAGE);
            if random.random_bool(0.2) {
                content.resize(offset);
                model.resize(offset, 0);
            } else {
                let bytes = vec![random.random(); random.random_range(1..2 * PAGE)];
                content.write(offset, &bytes);
                model.resize(model.len().max(offset + bytes.len()), 0);
                model[offset..offset + bytes.len()].copy_from_slice(&bytes);
            }

            let from = random.random_range(0..=model.len());
            let mut read = vec![7; 7 * PAGE];
            let count = content.read(from, &mut read);
            assert_eq!(read[..count], model[from..]);
        }
    }
}
