//! `izar objects`: shows the object store, and adopts its objects after a restore.

use clap::Subcommand;
use izar_admin_types::storage::{ObjectStoreStatus, RestoreObjectAdoptionRequest};

use crate::consent::{ConsentArgs, Loss};
use crate::{GlobalArgs, show};

pub const VERSIONED_BUCKET_WARNING: &str =
    "the bucket keeps old versions, so erased data remains there";
pub const VERSIONED_BUCKET_ADVICE: &str =
    "suspend its versioning, and delete the old versions; see docs/backup.md#object-store";

#[derive(Debug, Subcommand)]
pub enum ObjectStoreCommand {
    /// Let a restored site delete its earlier objects; never on a copy of a site that is still in use
    Adopt {
        /// Also accept that objects which the store lacks are gone for good
        #[arg(long)]
        lost: bool,
        #[command(flatten)]
        consent: ConsentArgs,
    },
}

pub async fn run(command: Option<ObjectStoreCommand>, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let store: ObjectStoreStatus = match command {
        None => admin.get("/v1/objects").await?,
        Some(ObjectStoreCommand::Adopt { lost, consent }) => {
            let before: ObjectStoreStatus = admin.get("/v1/objects").await?;
            if before.needs_adoption {
                let effect = "lets this site delete the objects from before its restore, which the original site needs if it still runs";
                consent.require(Loss::new(effect), globals.json).await?;
            }
            admin
                .post("/v1/objects/adopt", &RestoreObjectAdoptionRequest { lost })
                .await?
        }
    };
    show::print(globals.json, &store, format_store_status)
}

fn format_store_status(store: &ObjectStoreStatus) -> String {
    let mut text = match (&store.url, &store.problem) {
        (_, Some(problem)) => format!("the object store fails: {problem}\n"),
        (None, _) => return "no object store is configured; files are on the controllers\n".into(),
        (Some(url), _) if store.read_only => {
            format!("{url} is only read, because this is a drill\n")
        }
        (Some(url), _) => format!("{url} is in use\n"),
    };
    text += &format!("folders: {}\n", store.folders.join(", "));
    text += &format!("files to delete: {}\n", store.pending_deletions);
    text += &format!("parts to move there: {}\n", store.pending_moves);
    if store.versioned {
        text += &format!("warning: {VERSIONED_BUCKET_WARNING}; {VERSIONED_BUCKET_ADVICE}\n");
    }
    if store.needs_adoption {
        text += "this site was restored; if it replaces the original, run: izar objects adopt\n";
    }
    text
}
