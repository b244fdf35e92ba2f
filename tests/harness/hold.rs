//! Holds the answers of an echo model at a token, so that a story can act in the middle of them
//! however slow the machine is.
//!
//! Every agent of a story has the folder in [`VARIABLE`], and its workers read the files there.

use std::path::{Path, PathBuf};

/// The environment variable that names the folder.
pub(crate) const VARIABLE: &str = "IZAR_ECHO_HOLD";

/// While this exists, each answer of a deployment stops after its first tokens, also if it moves to
/// another worker. Shorter answers end as usual. Dropping it lets all continue.
///
/// Beside scoped threads, create it inside the scope. A failing story then releases their answers
/// before it waits for them.
#[derive(Debug)]
#[must_use = "the answers continue when it is dropped"]
pub struct Hold {
    file: PathBuf,
}

impl Hold {
    pub(crate) fn new(folder: &Path, deployment: &str, tokens: u64) -> Self {
        let file = folder.join(deployment);
        let parent = file.parent().expect("a file lies in a folder");
        std::fs::create_dir_all(parent).expect("the folder is ours");
        let hold = Self { file };
        hold.raise(tokens);
        hold
    }

    /// Lets the answers continue until they have this many tokens.
    pub fn raise(&self, tokens: u64) {
        std::fs::write(&self.file, tokens.to_string()).expect("the folder is ours");
    }

    /// Lets the answers continue to their ends.
    pub fn release(self) {}

    /// The file that another program deletes to release the answers.
    pub fn file(&self) -> &Path {
        &self.file
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // The story's folder may be gone already.
        let _ = std::fs::remove_file(&self.file);
    }
}
