//! The parts of `izar dev` that know no cluster: free ports, a faulty link between two sites, and the default
//! model for llama.cpp. Uses only the crates in `common`.
#![forbid(unsafe_code)]

pub mod faults;
pub mod gguf;
pub mod ports;
