//! The inference API: `admit` checks an [`input::Request`], and `answer` has it computed, charged and
//! recorded. Dialects, batches, knowledge bases, speech and tuning all call it, with an [`Inference`]
//! handle and a [`request_context::RequestContext`].
//!
//! Uses `izar-cluster` and what is below it. It uses no HTTP library, and sees no connection or header.
//! `error` has the status and the codes of each error.
#![forbid(unsafe_code)]

pub mod adapters;
pub mod admit;
pub mod answer;
pub mod aside;
pub mod attached;
pub mod auth;
pub mod authority;
pub mod cache;
pub mod cache_use;
pub mod compute;
pub mod contexts;
pub mod cursor;
mod decoded;
pub mod error;
pub mod evidence;
pub mod generation;
mod handle;
pub mod input;
pub mod internal;
pub mod items;
pub mod mandate;
pub mod memory;
pub mod models;
pub mod omitted;
pub mod outlet;
pub mod output;
pub mod permits;
pub mod provisional;
mod queues;
pub mod quota;
mod ready;
pub mod request_context;
pub mod reuse;
pub mod running;
pub mod sampling;
pub mod screening;
mod secrets;
pub mod shares;
mod texts;
pub mod trace;
pub mod transcript;
mod variables;

pub use handle::{Inference, Parts};
