//! The path that every HTTP request takes: the middleware in `middleware` gives it an id, and `request` authenticates it,
//! reads its body, calls the inference API and responds.
//!
//! Uses `izar-services`, `izar-inference` and what is below them. It knows dialects only as
//! [`dialect::ApiDialect`]; they are in `izar-api`.
#![forbid(unsafe_code)]

pub mod access;
pub mod body;
mod call_recorder;
pub mod dialect;
pub mod form;
mod handle;
pub mod headers;
mod idempotency;
pub mod middleware;
pub mod misplaced_keys;
pub mod request;
pub mod response;
mod sealed_request;
pub mod signature;
mod surrogate;
mod unread_body;
mod urgency;
mod user_header;

pub use handle::{Gateway, GatewayDeps};
