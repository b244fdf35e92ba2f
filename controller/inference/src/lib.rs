//! The inference API: `admit` checks an [`input::Request`], and `answer` has it computed, charged and
//! recorded. Dialects, batches, knowledge bases, speech and tuning all call it, with an [`Inference`]
//! handle and a [`request_context::RequestContext`].
//!
//! What requests share with routes and services has a narrow handle of its own, such as [`keys::Keys`],
//! [`items::Items`] or [`models::Models`]. [`Handles`] lists them. To give a route something new, add a verb
//! to the handle of that subject.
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
pub mod body_size;
pub mod budget;
pub mod cache;
pub mod cache_use;
pub mod contexts;
pub mod cursor;
mod decoded;
pub mod end_user;
pub mod error;
pub mod evidence;
pub mod gate;
pub mod generation;
pub mod guards;
mod handle;
pub mod health;
pub mod input;
pub mod internal;
pub mod items;
pub mod keys;
pub mod mandate;
pub mod memory;
pub mod models;
pub mod omitted;
pub mod outlet;
pub mod output;
pub mod parts;
pub mod permits;
pub mod provisional;
mod queues;
pub mod quota;
mod ready;
pub mod request_context;
pub mod reuse;
pub mod routes;
pub mod running;
pub mod sampling;
pub mod screening;
pub mod shares;
pub mod texts;
pub mod trace;
pub mod transcript;
pub mod turns;
mod variables;
mod wiring;

pub use handle::Inference;
pub use wiring::{Handles, Parts};
