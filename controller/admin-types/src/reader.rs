//! `GET /v1/reader`: how the process that reads uploads is confined.

pub use izar_documents::reader::{Confinement, Status};
