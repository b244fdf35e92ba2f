//! `izar knowledge unused`: the uploads that are left over, such as from a removed knowledge base.
//!
//! Files for other purposes, such as batches, images and training, are not meant for a knowledge base and are not
//! listed.

use crate::api::{InferenceApiClient, json_table, json_text};
use crate::consent::{ConsentArgs, Loss, Recoverable};
use crate::show;

const UNUSED_FILE_TABLE_COLUMNS: [(&str, &str); 3] =
    [("FILE", "/filename"), ("ID", "/id"), ("BYTES", "/bytes")];

/// Lists the unused files, and with `erasing` also erases them.
pub async fn run(
    api: &InferenceApiClient,
    erasing: Option<ConsentArgs>,
    as_json: bool,
) -> anyhow::Result<()> {
    let mut files = Vec::new();
    let mut pages = api.paginate("/v1/files", "&purpose=assistants&unused=true");
    while let Some(page) = pages.next_page().await? {
        files.extend(page);
    }
    show::print(as_json, &files, |files| {
        json_table(files, &UNUSED_FILE_TABLE_COLUMNS)
    })?;
    let Some(confirmation) = erasing.filter(|_| !files.is_empty()) else {
        return Ok(());
    };

    let data = "these files and the stored turns that used them";
    let loss = Loss::erasure(data, Recoverable::Items);
    confirmation.require(loss, as_json).await?;
    for file in &files {
        api.delete(&format!("/v1/files/{}", json_text(&file["id"])))
            .await?;
    }
    if !as_json {
        show::write(&format!("erased {} of them\n", files.len()))?;
    }
    Ok(())
}
