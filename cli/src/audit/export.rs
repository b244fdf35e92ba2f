//! `izar audit export` and `izar audit verify`.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use futures_util::TryStreamExt;
use http_body_util::BodyExt;
use izar_admin_types::audit::proof::AuditProofBundle;
use izar_admin_types::audit::{MissingAuditRecords, is_gap_omitted};
use izar_cluster::audit::export::{self, AuditExportFilter, AuditExportManifestEntry};
use izar_cluster::audit::verify::{self, AuditExportVerificationReport, TrailVerificationReport};
use izar_common::id::Hash;
use serde_json::json;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::filter::AuditScopeArgs;
use crate::{GlobalArgs, show};

const AUDIT_EXPORT_BUFFER_BYTES: usize = 1 << 20;
/// A public key has 64 digits. The rest is room for white space.
const MAX_KEY_FILE_BYTES: u64 = 1024;

#[derive(Debug, Args)]
pub struct AuditExportArgs {
    /// A new or empty folder
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    #[command(flatten)]
    scope: AuditScopeArgs,
    /// Also write the records in the Common Event Format
    #[arg(long)]
    cef: bool,
}

pub async fn run(args: AuditExportArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let missing = args.to.ancestors().take_while(|folder| !folder.exists());
    let new_folders: Vec<PathBuf> = missing.map(Path::to_path_buf).collect();
    let result = write_export(args, globals).await;
    if result.is_err() {
        for folder in new_folders {
            // This fails for a folder with a partial export, which the error names.
            let _ = std::fs::remove_dir(folder);
        }
    }
    result
}

async fn write_export(
    AuditExportArgs { to, scope, cef }: AuditExportArgs,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    scope.check()?;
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

    let parameters = scope.query_parameters();
    let path = globals.listing_path(&format!("/v1/audit/export?{parameters}"));
    let download = globals.admin().download(&path).await;
    let download = download.map_err(|error| globals.suggest_stale(error))?;
    let body = download.into_data_stream();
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
    ensure!(
        parameters.is_empty() == manifest.filter.is_empty(),
        "the controller is too old to leave records out, so {name} has more than was asked for; remove it, and export from an upgraded controller"
    );
    show::print(globals.json, &manifest, |manifest| {
        let describe = |(trail, entry): (&String, &AuditExportManifestEntry)| {
            let records = entry.record_count();
            format!("wrote {records} records to {name}/{trail}.jsonl\n")
        };
        let written: String = manifest.trails.iter().map(describe).collect();
        written + &describe_filter(&manifest.filter) + &describe_missing(&manifest.missing)
    })
}

/// Succeeds only for an export that is unchanged, complete, and signed with `key`.
pub fn verify(path: &Path, key: Option<&str>, as_json: bool) -> anyhow::Result<()> {
    let trusted_key = key.map(read_public_key).transpose()?;
    if !path.is_dir() {
        return verify_proofs(path, trusted_key, as_json);
    }
    let report = verify::verify_export(path, trusted_key)?;
    show::print(as_json, &report, format_report)?;
    let is_intact = report.trails.iter().all(|trail| trail.faults.is_empty());
    ensure!(is_intact, "the export is not intact");
    require_trusted_key(report.public_key, trusted_key)?;
    let export = format!("the export of {} UTC", show::time(report.created_ms));
    ensure!(
        report.missing.is_empty(),
        "{export} is unchanged, but incomplete"
    );
    if !as_json {
        show::write(&format!("{export} is intact\n"))?;
    }
    Ok(())
}

/// Takes the key's digits, or the name of a file that has them.
fn read_public_key(argument: &str) -> anyhow::Result<Hash> {
    if let Ok(key) = argument.trim().parse() {
        return Ok(key);
    }
    let mut content = Vec::new();
    let read = File::open(argument)
        .and_then(|file| file.take(MAX_KEY_FILE_BYTES).read_to_end(&mut content));
    read.with_context(|| {
        format!("--key: {argument} is neither the output of `izar audit key` nor a readable file")
    })?;
    let key = String::from_utf8_lossy(&content).trim().parse().ok();
    key.with_context(|| {
        format!("--key: {argument} holds no public key; write it with `izar audit key`")
    })
}

fn verify_proofs(path: &Path, trusted_key: Option<Hash>, as_json: bool) -> anyhow::Result<()> {
    let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(path)?)?);
    let bundle: AuditProofBundle = read().with_context(|| {
        let path = path.display();
        format!("{path} is neither the folder of an export nor a proof; unpack a tar file first")
    })?;
    ensure!(
        !bundle.proofs.is_empty(),
        "{} proves nothing",
        path.display()
    );
    let public_key = trusted_key.unwrap_or(bundle.public_key);
    let records = bundle.verify(public_key)?;
    require_trusted_key(public_key, trusted_key)?;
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
            lines.collect()
        },
    )
}

fn format_report(report: &AuditExportVerificationReport) -> String {
    let row = |trail: &TrailVerificationReport| {
        let if_any = |text: String| show::or_dash((trail.records > 0).then_some(text));
        vec![
            trail.name.clone(),
            if_any(format!("{} to {}", trail.first, trail.last)),
            show::or_dash(
                trail
                    .checkpointed
                    .map(|(first, last)| format!("{first} to {last}")),
            ),
            if_any(show::time(trail.first_ms)),
            if_any(show::time(trail.last_ms)),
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
    text += &describe_filter(&report.filter);
    let is_filtered = !report.filter.is_empty();
    for trail in &report.trails {
        if is_filtered {
            let TrailVerificationReport {
                name,
                records,
                hashes,
                ..
            } = trail;
            text +=
                &format!("{name}: {records} records match, and {hashes} others are only hashes\n");
        }
        // With a filter, the first record says nothing about where a copy begins.
        if !is_filtered || trail.beginning.is_some() {
            text.extend(describe_beginning(trail));
        }
        text.extend(describe_omitted(trail));
    }
    for TrailVerificationReport { name, faults, .. } in &report.trails {
        text.extend(faults.iter().map(|fault| format!("{name}: {fault}\n")));
    }
    text + &describe_missing(&report.missing)
}

fn describe_filter(filter: &AuditExportFilter) -> String {
    if filter.is_empty() {
        return String::new();
    }
    let parts = [
        filter.tenant.as_ref().map(|name| format!("tenant {name}")),
        filter
            .project
            .as_ref()
            .map(|name| format!("project {name}")),
        filter
            .since_ms
            .map(|ms| format!("from {} UTC", show::time(ms))),
        filter
            .until_ms
            .map(|ms| format!("before {} UTC", show::time(ms))),
    ];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    format!("filter: {}\n", parts.join(", "))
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

/// Whoever can change an export or a proof can also sign it with a key of their own.
fn require_trusted_key(named_key: Hash, trusted_key: Option<Hash>) -> anyhow::Result<()> {
    ensure!(
        trusted_key.is_some(),
        "nothing shows that the signing key {named_key} is the cluster's; pass the output of `izar audit key` with --key"
    );
    Ok(())
}
