//! The progress of a replacement of the master key.

pub use izar_cluster::rotation::rules::{Holder, KeyStage, Pass, Replacement, Resealing};
