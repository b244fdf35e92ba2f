//! Finds and shows what a backup lacks. An incomplete backup is kept, but its command fails.

use std::collections::BTreeSet;

use anyhow::ensure;
use izar_admin_types::storage::{Coverage, Sent};
use izar_backup::Header;
use izar_client::admin::Admin;
use izar_store::place::Place;

/// Asks the controller about a backup that it has just sent.
pub async fn ask(admin: &Admin, header: &Header, place: &Place) -> anyhow::Result<Coverage> {
    if let Some(sent) = admin
        .get_if_known::<Sent>(&format!("/v1/backup/sent/{}", header.nonce))
        .await?
    {
        if let Some(why) = &sent.full_because {
            eprintln!("this is a full backup: {why}");
        }
        return in_place(sent, place).await;
    }
    eprintln!("this controller is too old to report missing texts; run izar backup verify");
    let mut coverage = Coverage::default();
    if header.damaged_files > 0 {
        coverage
            .missing
            .push(format!("{} of the model files", header.damaged_files));
    }
    Ok(coverage)
}

/// Adds the audit segments that are not next to the backup.
pub async fn in_place(sent: Sent, place: &Place) -> anyhow::Result<Coverage> {
    let there: BTreeSet<_> = place.names().await?.into_iter().collect();
    let mut coverage = sent.coverage;
    coverage.missing.extend(
        sent.segments
            .into_iter()
            .filter(|name| !there.contains(name)),
    );
    Ok(coverage)
}

/// A line for each thing that is not in the backup.
pub fn lines(coverage: &Coverage) -> String {
    let omitted = coverage
        .omitted
        .iter()
        .map(|what| format!("left out by design: {what}\n"));
    let missing = coverage
        .missing
        .iter()
        .map(|what| format!("MISSING: {what}\n"));
    omitted.chain(missing).collect()
}

/// Fails if the backup lacks something that it is meant to hold.
pub fn require(coverage: &Coverage) -> anyhow::Result<()> {
    ensure!(
        coverage.missing.is_empty(),
        "the backup is incomplete: it lacks {}; see docs/backup.md",
        coverage.missing.join(", ")
    );
    Ok(())
}
