//! Finds the centroids that are nearest to a vector, by comparing all of them.

use std::io;

use crate::vectors::{Probe, Record, Records};

pub struct Centroids {
    bytes: Vec<u8>,
    size: usize,
}

impl Centroids {
    /// Takes records of `size` bytes, numbered from 0.
    pub fn build(bytes: Vec<u8>, size: usize) -> io::Result<Self> {
        Self::from_bytes(bytes, size)
    }

    pub fn from_bytes(bytes: Vec<u8>, size: usize) -> io::Result<Self> {
        Ok(Self { bytes, size })
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.bytes.clone()
    }

    pub fn records(&self) -> Records<'_> {
        Records {
            bytes: &self.bytes,
            size: self.size,
        }
    }

    /// Returns up to `count` cosines with the numbers of their centroids, best first.
    pub fn nearest(&self, to: Record<'_>, count: usize) -> io::Result<Vec<(f32, u32)>> {
        let vector: Vec<f32> = to.vector().iter().map(|x| f32::from(*x)).collect();
        let probe = Probe::new(&vector);
        let all = self.records().iter();
        let mut all: Vec<_> = all.map(|one| (probe.cosine(one), one.number())).collect();
        all.sort_unstable_by(|a, b| b.0.total_cmp(&a.0));
        all.truncate(count);
        Ok(all)
    }
}
