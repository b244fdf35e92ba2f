//! The inference API: `admit` checks an [`input::InferenceRequest`], and `answer` has it computed, charged and
//! recorded. Dialects, batches, knowledge bases, speech and tuning all call it, with an [`InferenceService`] handle and
//! a [`request_context::RequestContext`].
//!
//! Each subject that requests share with HTTP routes and services has a narrow handle of its own, such as
//! [`keys::ApiKeyAuthenticator`], [`items::ProjectItemStore`] or [`models::ModelResolver`]. [`InferenceHandles`] lists them. To
//! give an HTTP route something new, add a method to the handle of that subject.
//!
//! Uses `izar-cluster` and what is below it. It uses no HTTP library, and sees no connection or header.
//! `error` has the status and the codes of each error.
#![forbid(unsafe_code)]

pub mod adapters;
pub mod admit;
pub mod answer;
pub mod attachments;
pub mod audit_content;
pub mod auth;
pub mod body_size;
pub mod budget;
pub mod cache;
pub mod cache_stats;
pub mod cacheable;
pub mod contexts;
pub mod conversation_builder;
pub mod cursor;
pub mod end_user;
pub mod error;
pub mod file_access;
pub mod gate;
pub mod generation;
pub mod guards;
mod handle;
pub mod health;
mod image_cache;
pub mod input;
pub mod internal;
pub mod items;
pub mod job_authorization;
pub mod keys;
pub mod memory;
pub mod models;
pub mod offload;
pub mod omissions;
pub mod output;
pub mod parts;
pub mod permits;
pub mod pools;
mod prefix_cache;
pub mod provisional;
mod queues;
pub mod quota;
mod ready;
pub mod request_context;
pub mod routes;
pub mod running_turns;
pub mod sampling;
pub mod sealed_texts;
pub mod stream_buffer;
mod template_variables;
pub mod trace;
pub mod turns;
pub mod typed_values;
mod wiring;
pub mod word_lists;

pub use handle::InferenceService;
pub use wiring::{InferenceDeps, InferenceHandles};
