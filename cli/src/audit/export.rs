//! `izar audit export` and `izar audit verify`.

use std::io::BufReader;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use futures_util::TryStreamExt;
use http_body_util::BodyExt;
use izar_admin_types::audit::proof::AuditProofBundle;
use izar_admin_types::audit::{MissingAuditRecords, is_gap_omitted};
use izar_cluster::audit::export::{self, AuditExportManifestEntry};
use izar_cluster::audit::verify::{self, AuditExportVerificationReport, TrailVerificationReport};
use izar_common::id::Hash;
use serde_json::json;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::AuditPeriodArgs;
use crate::{GlobalArgs, show};

const AUDIT_EXPORT_BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug, Args)]
pub struct AuditExportArgs {
    /// A new or empty folder
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    // The export has whole segments, so it can begin earlier and end later.
    #[command(flatten)]
    period: AuditPeriodArgs,
    /// Also write the records in the Common Event Format
    #[arg(long)]
    cef: bool,
}

pub async fn run(
    AuditExportArgs { to, period, cef }: AuditExportArgs,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let name = to.display().to_string();
    let listing = std::fs::create_dir_all(&to).and_then(|()| std::fs::read_dir(&to));
    let is_empty = listing
        .with_context(|| format!("create {name}"))?
        .next()
        .is_none();
    ensure!(
        is_empty,
        "{name} is not empty; name a new folder, or remove this one if an interrupted export left it"
    );

    let path = globals.listing_path(&format!("/v1/audit/export?{}", period.query_parameters()));
    let body = globals.admin().download(&path).await?.into_data_stream();
    let stream = SyncIoBridge::new(StreamReader::new(body.map_err(std::io::Error::other)));
    let receive = move || {
        export::receive(
            BufReader::with_capacity(AUDIT_EXPORT_BUFFER_BYTES, stream),
            &to,
            cef,
        )
    };
    let manifest = tokio::task::spawn_blocking(receive).await?;
    let manifest = manifest.with_context(|| format!("the export in {name} is incomplete"))?;
    show::print(globals.json, &manifest, |manifest| {
        let describe = |(trail, AuditExportManifestEntry { runs, .. }): (
            &String,
            &AuditExportManifestEntry,
        )| {
            let records: u64 = runs.iter().map(|(first, last)| last + 1 - first).sum();
            format!("wrote {records} records to {name}/{trail}.jsonl\n")
        };
        let written: String = manifest.trails.iter().map(describe).collect();
        written + &describe_missing(&manifest.missing)
    })
}

pub fn verify(path: &Path, trusted_key: Option<Hash>, as_json: bool) -> anyhow::Result<()> {
    if !path.is_dir() {
        return verify_proofs(path, trusted_key, as_json);
    }
    let report = verify::verify_export(path, trusted_key)?;
    let is_intact = report.trails.iter().all(|trail| trail.faults.is_empty());
    show::print(as_json, &report, |report| {
        let mut text = format_report(report);
        if is_intact {
            let verdict = if report.missing.is_empty() {
                "intact"
            } else {
                "unchanged, but incomplete"
            };
            text += &format!(
                "the export of {} UTC is {verdict}\n",
                show::time(report.created_ms)
            );
            text += &untrusted_key_warning(report.public_key, trusted_key);
        }
        text
    })?;
    ensure!(is_intact, "the export is not intact");
    Ok(())
}

fn verify_proofs(path: &Path, trusted_key: Option<Hash>, as_json: bool) -> anyhow::Result<()> {
    let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?);
    let bundle: AuditProofBundle = read().with_context(|| {
        let path = path.display();
        format!("{path} is neither the folder of an export nor a proof")
    })?;
    ensure!(
        !bundle.proofs.is_empty(),
        "{} proves nothing",
        path.display()
    );
    let public_key = trusted_key.unwrap_or(bundle.public_key);
    let records = bundle.verify(public_key)?;
    show::print(
        as_json,
        &json!({"public_key": public_key, "records": records}),
        |_| {
            let lines = records.iter().map(|record| {
                let time = show::time(record.at.ms());
                format!(
                    "record {} of site {}, from {time} UTC, is genuine\n",
                    record.seq, record.site
                )
            });
            lines.collect::<String>() + &untrusted_key_warning(public_key, trusted_key)
        },
    )
}

fn format_report(report: &AuditExportVerificationReport) -> String {
    let row = |trail: &TrailVerificationReport| {
        vec![
            trail.name.clone(),
            format!("{} to {}", trail.first, trail.last),
            show::or_dash(
                trail
                    .checkpointed
                    .map(|(first, last)| format!("{first} to {last}")),
            ),
            show::time(trail.first_ms),
            show::time(trail.last_ms),
        ]
    };
    let rows: Vec<_> = report.trails.iter().map(row).collect();
    let mut text = show::table(
        &[
            "TRAIL",
            "RECORDS",
            "SIGNED WHEN WRITTEN",
            "FROM (UTC)",
            "TO",
        ],
        &rows,
    );
    text.extend(report.trails.iter().filter_map(describe_beginning));
    text.extend(report.trails.iter().flat_map(describe_omitted));
    for TrailVerificationReport { name, faults, .. } in &report.trails {
        text.extend(faults.iter().map(|fault| format!("{name}: {fault}\n")));
    }
    text + &describe_missing(&report.missing)
}

fn describe_missing(missing: &[MissingAuditRecords]) -> String {
    let describe = |part| format!("the export lacks {part}\n");
    missing.iter().map(describe).collect()
}

fn describe_omitted(trail: &TrailVerificationReport) -> impl Iterator<Item = String> {
    let name = &trail.name;
    trail.omitted.iter().map(move |(first, last)| {
        format!(
            "{name}: records {first} to {last} are also part of another trail, or have expired\n"
        )
    })
}

fn describe_beginning(trail: &TrailVerificationReport) -> Option<String> {
    let name = &trail.name;
    let Some(beginning) = trail.beginning else {
        let first = trail.first;
        let is_explained = is_gap_omitted(&trail.omitted, 0, first);
        return (first > 1 && !is_explained).then(|| {
            format!("{name}: the export says nothing about the records before {first}\n")
        });
    };
    match (beginning.expired, beginning.unrecorded) {
        (0, 0) => None,
        (expired, last) if last > expired => Some(format!(
            "{name}: a version before 0.3.0 removed records 1 to {last}, without recording it\n"
        )),
        (last, _) => Some(format!(
            "{name}: records 1 to {last} have expired, and that was recorded\n"
        )),
    }
}

/// Warns unless the user gave a trusted key, because whoever can change an export can also sign it with a key of their
/// own.
fn untrusted_key_warning(public_key: Hash, trusted_key: Option<Hash>) -> String {
    match trusted_key {
        Some(_) => String::new(),
        None => format!(
            "this holds only if {public_key} is the cluster's key; compare it, or pass --key\n"
        ),
    }
}
