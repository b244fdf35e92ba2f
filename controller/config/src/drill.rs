//! Marks a data directory as a copy for a restore drill, which must not write to any service that the real site uses.
//!
//! The marker is a file, not a setting, so that the copy can run with the production configuration. It is durable
//! before the directory becomes usable, and nothing removes it.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

const RESTORE_DRILL_MARKER_FILE: &str = "drill";
const RESTORE_DRILL_MARKER_CONTENT: &[u8] =
    b"izar restore --drill made this copy. Do not remove this file.\n";

/// Why a copy refuses a command.
pub const RESTORE_DRILL_REFUSAL_MESSAGE: &str = "this controller is a copy for a drill, so it writes no backups and changes no \
    objects; use the real site, or restore again without --drill";

/// Whether a data directory belongs to a drill.
pub fn is_marked(data_dir: &Path) -> bool {
    data_dir.join(RESTORE_DRILL_MARKER_FILE).exists()
}

/// Marks a data directory, durably.
pub fn mark(data_dir: &Path) -> io::Result<()> {
    let mut file = File::create_new(data_dir.join(RESTORE_DRILL_MARKER_FILE))?;
    file.write_all(RESTORE_DRILL_MARKER_CONTENT)?;
    file.sync_all()?;
    File::open(data_dir)?.sync_all()
}
