//! What controllers and agents share: identifiers, messages, secure connections and encryption. It
//! contains no policy, and uses no other crate of Izar.
//!
//! - `id`, `clock`: identifiers and logical time.
//! - `chat`, `image`, `draft`, `health`: the types of requests and of agents' reports.
//! - `wire`: turns messages into bytes. `quic`, `tls`: connections between nodes that know each
//!   other's identity.
//! - `blob`, `seal`: files identified by their hash, and encryption.
//! - `durable`: replaces a file so that it survives a power cut.
//! - `manifest`, `tune`: the description of a model, and the requests that train adapters.
//! - `engines`: the kinds of engines, and what each can do.
//! - `prefix`: hashes of prompt prefixes, so that the workers that have cached them can be found.
//! - `secret_scan`: finds the secrets of API keys in texts.
//! - `config`, `logging`, `events`: configuration files and logs.
//! - `service`, `watchdog`, `disk`, `secrecy`: running under systemd, detecting hanging loops and full disks, keeping
//!   memory private.
//! - `descriptors`: keeps file descriptors for storage.
//! - `tasks`, `incidents`: the supervisor of tasks, and faults that the process has survived.
//! - `controllers`: follows the addresses of a site's controllers.
//! - `priority`: lowers the scheduling priority of background threads.
//! - `planted_bugs`: bugs that the simulation must find.
#![forbid(unsafe_code)]

pub mod backoff;
pub mod blob;
pub mod chat;
pub mod clock;
pub mod config;
pub mod config_check;
pub mod controllers;
pub mod descriptors;
pub mod disk;
pub mod draft;
pub mod durable;
pub mod engine_quotes;
pub mod engines;
pub mod events;
pub mod health;
pub mod id;
pub mod image;
pub mod incidents;
pub mod logging;
pub mod manifest;
pub mod planted_bugs;
pub mod prefix;
pub mod priority;
pub mod probe;
pub mod quic;
pub mod read_at;
pub mod scrub;
pub mod seal;
pub mod secrecy;
pub mod secret_scan;
pub mod service;
pub mod signature;
pub mod tasks;
pub mod tls;
pub mod tune;
pub mod watchdog;
pub mod wire;
