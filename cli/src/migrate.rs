//! `izar migrate`: converts the data directory of a stopped controller from format 0.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use izar_backup::Header;
use izar_common::clock::wall_ms;
use izar_common::id::Hash;
use izar_common::seal::MasterKey;
use izar_config::Config;
use izar_consensus::raft::{Memory, Options, memory};
use serde::Serialize;

use crate::backup::KeySource;
use crate::{Common, show};

/// Convert a data directory of format 0; stop all controllers first
#[derive(Debug, Args)]
pub struct Migrate {
    #[command(flatten)]
    key: KeySource,
    /// With several controllers, first: export this one's data to a folder, and change nothing
    #[arg(long, value_name = "FOLDER", conflicts_with = "from")]
    to: Option<PathBuf>,
    /// Then: migrate, given the folder with the exports of all controllers (if one is lost: the
    /// newest export itself)
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
}

#[derive(Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
enum Report {
    /// There was nothing of format 0.
    Unchanged,
    Exported {
        file: PathBuf,
        term: u64,
        entry: u64,
    },
    Migrated {
        keys: usize,
        models: usize,
        records: u64,
        digest: Hash,
    },
    /// An interrupted migration was completed.
    Completed,
}

pub fn run(command: &Migrate, common: &Common) -> anyhow::Result<()> {
    let config = Config::load(&command.key.config)?;
    let report = convert(command, &config)
        .with_context(|| format!("migrate {}", config.data_dir.display()))?;
    show::print(common.json, &report, |report| {
        report.text(&config.data_dir, config.audit.retention_days)
    })
}

fn convert(command: &Migrate, config: &Config) -> anyhow::Result<Report> {
    let options = &Options::new(config);
    ensure!(
        memory(options)? != Memory::None,
        "it has no data of a controller"
    );
    if !izar_migration::is_needed(options)? {
        return Ok(Report::Unchanged);
    }
    let key = command.key.load()?;
    // Nothing in the old data shows a wrong key, but it would sign the audit trail. Under systemd, only the
    // controller may be able to read the configured one.
    if let Ok(configured) = MasterKey::load(&config.secrets.master_key) {
        ensure!(
            configured.open(&[], &key.seal(&[], &[])).is_ok(),
            "--master-key is not the key that the configuration names"
        );
    }
    if let Some(folder) = &command.to {
        let file = izar_migration::export(options, &key, folder, wall_ms())?;
        let (header, _) = Header::read(&mut File::open(&file)?)?;
        return Ok(Report::Exported {
            file,
            term: header.term,
            entry: header.applied,
        });
    }
    let restored = izar_migration::install(options, &key, command.from.as_deref(), wall_ms())?;
    Ok(
        restored.map_or(Report::Completed, |restored| Report::Migrated {
            keys: restored.keys,
            models: restored.models.len(),
            records: restored.records,
            digest: restored.digest,
        }),
    )
}

impl Report {
    fn text(&self, dir: &Path, retention_days: u64) -> String {
        let next = format!(
            "The old files are in {}.\n\
             Audit records now expire after {retention_days} days; to keep older ones, raise audit.retention_days before the start.\n\
             Start the controllers when all of them are migrated.\n",
            dir.join(izar_migration::ORIGINAL).display()
        );
        match self {
            Self::Unchanged => format!(
                "{} already has the current format; nothing was changed.\n",
                dir.display()
            ),
            Self::Exported { file, term, entry } => format!(
                "{} has the log up to entry {entry} of term {term}.\n\
                 Next: give every controller a folder with the exports of all, and run `izar migrate --from FOLDER` on each.\n",
                file.display()
            ),
            Self::Migrated {
                keys,
                models,
                records,
                digest,
            } => format!(
                "Migrated {keys} keys, {models} models and {records} audit records; state {}, which must be the same on every member.\n{next}",
                show::short(digest)
            ),
            Self::Completed => format!("The interrupted migration is complete.\n{next}"),
        }
    }
}
