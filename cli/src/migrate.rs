//! `izar migrate`: converts the data directory of a stopped controller from format 0.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use izar_backup::BackupHeader;
use izar_common::clock::wall_ms;
use izar_common::id::Hash;
use izar_common::seal::MasterKey;
use izar_config::Config;
use izar_consensus::raft::{DataDirStatus, RaftOptions, data_dir_status};
use serde::Serialize;

use crate::backup::MasterKeyArgs;
use crate::{GlobalArgs, show};

/// Convert a data directory of format 0; stop all controllers first
#[derive(Debug, Args)]
pub struct DataDirMigrateArgs {
    #[command(flatten)]
    key: MasterKeyArgs,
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
enum DataDirMigrationOutcome {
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

pub fn run(args: &DataDirMigrateArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let config = Config::load(&args.key.config)?;
    let outcome =
        convert(args, &config).with_context(|| format!("migrate {}", config.data_dir.display()))?;
    show::print(globals.json, &outcome, |outcome| {
        outcome.describe(&config.data_dir, config.audit.retention_days)
    })
}

fn convert(args: &DataDirMigrateArgs, config: &Config) -> anyhow::Result<DataDirMigrationOutcome> {
    let options = &RaftOptions::new(config);
    ensure!(
        data_dir_status(options)? != DataDirStatus::Empty,
        "it has no data of a controller"
    );
    if !izar_migration::is_needed(options)? {
        return Ok(DataDirMigrationOutcome::Unchanged);
    }
    let key = args.key.load()?;
    // The old data cannot reveal a wrong master key, but that key would sign the audit trail. So compare it with the
    // configured key, if possible: under systemd, only the controller may be able to read that one.
    if let Ok(configured) = MasterKey::load(&config.secrets.master_key) {
        ensure!(
            configured.open(&[], &key.seal(&[], &[])).is_ok(),
            "--master-key is not the key that the configuration names"
        );
    }
    if let Some(folder) = &args.to {
        let file = izar_migration::export(options, &key, folder, wall_ms())?;
        let (header, _) = BackupHeader::read(&mut File::open(&file)?)?;
        return Ok(DataDirMigrationOutcome::Exported {
            file,
            term: header.term,
            entry: header.applied,
        });
    }
    let restored = izar_migration::install(options, &key, args.from.as_deref(), wall_ms())?;
    Ok(
        restored.map_or(DataDirMigrationOutcome::Completed, |restored| {
            DataDirMigrationOutcome::Migrated {
                keys: restored.keys,
                models: restored.models.len(),
                records: restored.records,
                digest: restored.digest,
            }
        }),
    )
}

impl DataDirMigrationOutcome {
    fn describe(&self, dir: &Path, retention_days: u64) -> String {
        let next = format!(
            "The old files are in {}.\n\
             Audit records now expire after {retention_days} days; to keep older ones, raise audit.retention_days before the start.\n\
             Start the controllers when all of them are migrated.\n",
            dir.join(izar_migration::ORIGINAL_FILES_FOLDER).display()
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
                show::short_hash(digest)
            ),
            Self::Completed => format!("The interrupted migration is complete.\n{next}"),
        }
    }
}
