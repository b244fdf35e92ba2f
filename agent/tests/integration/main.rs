//! Integration tests of the agent, with one file for each subject: engine and models are compared
//! with references, and worker, link and daemon run as real processes.
#![forbid(unsafe_code)]

mod calibration;
mod contract;
mod daemon;
mod drafts;
mod encoder;
mod gguf;
mod golden;
mod link;
mod repair_helper;
mod tuning;
mod worker;
