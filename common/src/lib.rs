//! What controllers and agents share: identifiers, messages, secure connections and model files. It
//! contains no policy.
//!
//! - `id`, `clock`: identifiers and logical time.
//! - `chat`, `health`: the types of requests and of agents' reports.
//! - `wire`: turns messages into bytes. `quic`, `tls`: connections between nodes that know each
//!   other's identity.
//! - `blob`, `seal`: files identified by their hash, and encryption.
//! - `gguf`, `safetensors`, `model`, `manifest`: model files.
//! - `text`, `grammar`: tokenizers, chat templates, and answers that must have a certain form.
//! - `tune`: adapters, and the orders that train them.
//! - `prefix`: names for the beginnings of prompts, so that cached ones can be found.
//! - `config`, `logging`, `events`: configuration files and logs.
//! - `service`, `vitals`, `disk`, `secrecy`: running under systemd, detecting hanging loops and full
//!   disks, keeping memory private.
#![forbid(unsafe_code)]

pub mod blob;
pub mod chat;
pub mod checked;
pub mod clock;
pub mod config;
pub mod disk;
pub mod events;
pub mod gguf;
pub mod grammar;
pub mod health;
pub mod id;
pub mod logging;
pub mod manifest;
pub mod model;
pub mod prefix;
pub mod quic;
pub mod safetensors;
pub mod scrub;
pub mod seal;
pub mod secrecy;
pub mod service;
pub mod signature;
mod source;
pub mod text;
pub mod tls;
pub mod tune;
pub mod vitals;
pub mod wire;
