//! `izar level`: shows the feature level, and holds it so that an upgrade can be rolled back.

use std::collections::BTreeSet;

use clap::Subcommand;
use izar_admin_types::FeatureLevelStatus;
use izar_common::id::NodeId;
use serde_json::json;

use crate::{GlobalArgs, show};

#[derive(Debug, Subcommand)]
pub enum FeatureLevelCommand {
    /// Keep the site at its level, so that the previous version can still run
    Hold,
    /// Remove this controller's hold; once the level has risen, there is no rollback
    Release,
}

pub async fn run(command: Option<FeatureLevelCommand>, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let level: FeatureLevelStatus = match command {
        None => admin.get("/v1/level").await?,
        Some(FeatureLevelCommand::Hold) => admin.put("/v1/level/hold", &json!({})).await?,
        Some(FeatureLevelCommand::Release) => admin.delete("/v1/level/hold").await?,
    };
    if level.level == level.newest && !level.held_by.is_empty() {
        eprintln!(
            "warning: the level has already risen, so the hold only protects the next upgrade"
        );
    }
    show::print(globals.json, &level, |level| format_level(level) + "\n")
}

/// Formats the level, and everything that keeps it from rising.
pub fn format_level(level: &FeatureLevelStatus) -> String {
    let names = |nodes: &BTreeSet<NodeId>| {
        nodes
            .iter()
            .map(NodeId::as_str)
            .collect::<Vec<_>>()
            .join(" ")
    };
    let mut text = format!("feature level {}", level.level);
    if !level.waits_for.is_empty() {
        text += &format!(
            ", {} after an upgrade or the return of {}",
            level.newest,
            names(&level.waits_for)
        );
    } else if level.level < level.newest && level.held_by.is_empty() {
        text += &format!(", {} in a few seconds", level.newest);
    }
    if !level.held_by.is_empty() {
        text += &format!(
            ", HELD on {} (izar level release there ends it)",
            names(&level.held_by)
        );
    }
    if level.usable < level.level {
        text += &format!(
            ", but the other site limits features to level {}",
            level.usable
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_that_keeps_the_level_down_is_named() {
        let text = |level: u16, usable: u16, held_by: &[&str], waits_for: &[&str]| {
            let json = json!({"level": level, "usable": usable, "newest": 6, "held_by": held_by, "waits_for": waits_for});
            format_level(&serde_json::from_value(json).unwrap())
        };
        assert_eq!(text(6, 6, &[], &[]), "feature level 6");
        assert!(text(5, 5, &["c1"], &["a1", "c2"]).contains("of a1 c2, HELD on c1"));
        assert!(text(5, 5, &[], &[]).ends_with("6 in a few seconds"));
        assert!(text(6, 5, &[], &[]).ends_with("other site limits features to level 5"));
    }
}
