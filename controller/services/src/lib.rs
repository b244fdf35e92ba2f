//! Work that takes many requests, or that no client waits for: knowledge bases, tuning jobs, speech, batches
//! and background responses. Each service is a struct whose fields are all that it may touch. The daemon
//! starts their loops; `runner` is the one for documents and tuning jobs.
//!
//! Uses `izar-inference` and what is below it, such as `izar-documents` and `izar-search`. It knows no
//! HTTP and no dialect: stored requests are parsed behind [`batches::BatchLineHandler`] and [`background::BackgroundRequestAdmitFn`].
#![forbid(unsafe_code)]

pub mod background;
pub mod batches;
mod file_marks;
pub mod file_tags;
pub mod knowledge;
pub mod runner;
pub mod speech;
pub mod tuning;
