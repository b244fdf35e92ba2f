//! Exports of the audit trail, made and verified by the code behind `izar audit export` and `izar audit verify`.
//!
//! A record that a surviving site could export once must be in the export of every controller at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_cluster::audit::{export, verify};
use izar_common::tasks::blocking;

use crate::controller::Controller;
use crate::ledger::ledger;
use crate::world::{ServerId, World};

/// An export, in a folder of the machine that no fault reaches.
pub struct Export {
    folder: PathBuf,
    /// The lines of each trail, by its name.
    pub trails: BTreeMap<String, Vec<String>>,
}

impl Export {
    pub fn of(world: &World, id: ServerId) -> anyhow::Result<Self> {
        let stream = world.call(id, send)?;
        let folder = PathBuf::from(format!("/export-{}", rand::random::<u64>()));
        std::fs::create_dir(&folder)?;
        let manifest = export::receive(&stream[..], &folder, false)?;

        let mut trails = BTreeMap::new();
        for (name, trail) in manifest.trails {
            let is_own = name == manifest.site.as_str();
            ensure!(
                !is_own || trail.runs.len() <= 1,
                "the site's own trail has gaps: {:?}",
                trail.runs
            );
            let text = std::fs::read_to_string(folder.join(format!("{name}.jsonl")))?;
            trails.insert(name, text.lines().map(str::to_owned).collect());
        }
        Ok(Self { folder, trails })
    }

    /// Notes that these records have reached a disk that survives.
    pub fn witness(&self) {
        ledger().exported.extend(self.lines().cloned());
    }

    /// Checks that it has every witnessed record, and that it is intact.
    pub fn check(&self) -> anyhow::Result<()> {
        // Each site expires records in its own time, and `trail` checks those that must be left.
        if !ledger().is_within_audit_retention(Duration::ZERO) {
            return Ok(());
        }
        let lines: BTreeSet<_> = self.lines().collect();
        let witnessed = ledger().exported.clone();
        let lacking: Vec<_> = witnessed.iter().filter(|it| !lines.contains(it)).collect();
        ensure!(
            lacking.is_empty(),
            "the export lacks {} records that a surviving site has exported, such as {:.200}",
            lacking.len(),
            lacking[0]
        );

        let report = verify::verify_export(&self.folder, None).context("verify the export")?;
        for trail in report.trails {
            let name = &trail.name;
            ensure!(
                trail.faults.is_empty(),
                "trail {name} is not intact: {:?}",
                trail.faults
            );
        }
        Ok(())
    }

    fn lines(&self) -> impl Iterator<Item = &String> {
        self.trails.values().flatten()
    }
}

/// Does what the admin API does for an export, except that it adds no records itself.
async fn send(controller: Controller) -> anyhow::Result<Vec<u8>> {
    let disk = controller.raft.wait_for_flush().await?;
    blocking(move || {
        let Controller { audit, config, .. } = controller;
        let mut stream = Vec::new();
        export::send(
            &disk,
            &audit.indexes(),
            &config.site,
            &export::AuditExportFilter::default(),
            audit.key(),
            audit.other_signers(),
            &mut stream,
        )?;
        Ok(stream)
    })
    .await
}
