//! Backs a site up, and restores it by hand, as backup.md says. The backups are kept in memory.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use izar_backup::chain::BackupChain;
use izar_backup::erasures::{self, ErasureListFile};
use izar_backup::restore::{RestoreOptions, restore};
use izar_backup::take::PreparedBackup;
use izar_backup::{BackupHeader, BackupLineageId};
use izar_config::Config;
use izar_consensus::raft::RaftOptions;
use izar_state::ReplicatedState;
use izar_state::cluster::histories;
use izar_state::cluster::last_backup::LastBackup;
use izar_state::command::Command;

use super::pause;
use crate::controller::Controller;
use crate::kernel::disk::Image;
use crate::kernel::{self, Exit};
use crate::ledger::Salvage;
use crate::trace::{self, fail, tell};
use crate::world::{CONFIG, SITE_NAMES, ServerId, World};

pub const INTERRUPTED: &str = "a restore is interrupted";
const LIST: &str = "newest.izarerased";

/// A backup, and the newest list of erasures.
pub struct Backups {
    pub kept: Salvage,
    bytes: Vec<u8>,
    erasures: Vec<u8>,
}

struct Backup {
    began: Duration,
    bytes: Vec<u8>,
    erasures: Vec<u8>,
}

pub fn back_up(world: &World, site: usize) -> Backups {
    let site_name = SITE_NAMES[site];
    let take = || {
        let backup = world.insist(site, take);
        tell(format_args!("the operator has backed up site {site_name}"));
        pause(Duration::from_secs(6));
        backup
    };
    let backup = take();
    // Of a later backup, only its list of erasures is used.
    let later = rand::random_bool(0.7).then(take);
    let newest = later.as_ref().unwrap_or(&backup);

    Backups {
        kept: Salvage {
            backup_began: backup.began,
            list_began: newest.began,
        },
        erasures: newest.erasures.clone(),
        bytes: backup.bytes,
    }
}

/// Fills the empty disks of a site that is switched off.
pub fn restore_site(world: &World, site: usize, backups: &Backups) {
    tell(format_args!(
        "the operator restores the first backup of site {}",
        SITE_NAMES[site]
    ));
    let beside = Arc::new(BTreeMap::from([(LIST, backups.erasures.clone())]));
    for id in world.members(site) {
        world.list_members(id);
        world.write_config(id);
        while !run_restore(world, id, backups.bytes.clone(), beside.clone()) {
            trace::count(INTERRUPTED);
            world.with(id, |server| server.replace_data(&Image::default()));
            pause(Duration::from_secs(1));
        }
    }
}

/// Does what `izar backup` has a controller do.
async fn take(controller: Controller) -> anyhow::Result<Backup> {
    let Controller {
        raft,
        master_key,
        config,
        ..
    } = &controller;
    let began = kernel::now();
    let new_id = BackupLineageId(rand::random());
    controller
        .propose(Command::History(
            histories::BackupLineageCommand::BeginBackup { new_id, seen: 0 },
        ))
        .await?;
    let disk = raft.wait_for_flush().await?;
    let backup = PreparedBackup::prepare(raft, disk, &config.cluster, master_key, false).await?;
    let mut pieces = backup.start(controller.models.clone(), |_, _| {});
    let mut bytes = Vec::new();
    loop {
        match pieces.recv().await.context("the backup ended early")?? {
            end if end.is_empty() => break,
            piece => bytes.extend_from_slice(&piece),
        }
    }
    let state = raft
        .state()
        .read(ReplicatedState::detached_copy_with_prohibitions);
    let erasures = erasures::write(&state, &raft.text_store().pin(), master_key, Vec::new())?;

    let (header, _) = BackupHeader::read(&mut &bytes[..])?;
    let stored = LastBackup {
        kept_as: header.file_name(),
        node: header.node,
        taken_ms: header.taken_ms,
        applied: header.applied,
    };
    controller
        .administer("store a backup".into(), Command::NoteBackup(stored))
        .await?;
    Ok(Backup {
        began,
        bytes,
        erasures,
    })
}

/// Runs `izar restore` on a server. Returns false if a fault has interrupted it.
fn run_restore(
    world: &World,
    id: ServerId,
    backup: Vec<u8>,
    files: Arc<BTreeMap<&'static str, Vec<u8>>>,
) -> bool {
    let process = kernel::spawn_process(world.with(id, |server| server.machine), move || {
        let config = Config::load(Path::new(CONFIG))?;
        let (key, _) = config.secrets.load_master_key()?;
        let beside = |name: &str| -> anyhow::Result<Box<dyn Read>> {
            let file = files
                .get(name)
                .ok_or(io::Error::from(io::ErrorKind::NotFound))?;
            Ok(Box::new(Cursor::new(file.clone())))
        };
        let restore_options = RestoreOptions {
            erasure_lists: &[ErasureListFile {
                name: LIST.into(),
                is_own_history: true,
                is_related: true,
            }],
            ..RestoreOptions::default()
        };
        let chain = BackupChain::open(&backup[..], &key, &beside)?;
        restore(
            chain,
            &RaftOptions::new(&config),
            &config.models_folder(),
            restore_options,
        )
        .map(drop)
    });

    let end = || kernel::with(|kernel| kernel.end_of(process));
    world.wait_until(|| end().is_some());
    let had_disk_error = kernel::with(|kernel| kernel.had_disk_error(process));
    match end() {
        Some(Exit::Returned) => true,
        Some(Exit::Failed(why)) if !had_disk_error => {
            fail(format_args!("a restore fails on a working disk: {why}"))
        }
        _ => false,
    }
}
