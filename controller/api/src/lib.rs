//! The API that applications call: the listener, the routes, and the dialects `openai`, `anthropic`,
//! `ollama` and `signed`. A dialect only reads requests and writes answers; `routes` lists them.
//!
//! Uses `izar-gateway` and what is below it. Only the daemon uses this crate.
#![forbid(unsafe_code)]

mod anthropic;
mod content;
mod images;
mod listener;
mod ollama;
mod openai;
mod openapi;
mod paths;
mod routes;
mod schema;
mod server;
mod signed;
mod site_admission;
mod spans;
mod tools;
mod user_field;

pub use openai::batch_endpoints;
pub use routes::DIALECTS;
pub use server::{ApiServer, ApiServerDeps, ClosingApiServer, ListeningApiServer};

#[cfg(test)]
mod tests;
