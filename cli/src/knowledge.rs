//! `izar knowledge`: the knowledge bases of the project that an API key belongs to.

mod add;
mod attributes;
mod folders;
mod list;
mod pairs;
mod read;
mod reindex;
mod remove;
mod replacements;
mod search;
mod sources;
mod unused;
mod withdraw;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::api::{ApiErrorResponse, InferenceApiClient, json_table, json_text};
use crate::chat::ApiConnectionArgs;
use crate::consent::{self, ConsentArgs};
use crate::printable;
use crate::show;
use crate::{duration, names};
use pairs::{AttributeFilterArgs, collect_attributes, parse_pair};
use search::KnowledgeSearchOptions;

/// How often to ask whether a file is indexed.
const INDEXING_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A controller of the last release ignores the fields that it does not know.
const OLD_CONTROLLER_MESSAGE: &str = "this controller is too old for that; upgrade it first";

#[derive(Debug, Args)]
pub struct KnowledgeArgs {
    #[command(flatten)]
    connection: ApiConnectionArgs,
    #[command(subcommand)]
    command: KnowledgeCommand,
}

#[derive(Debug, Subcommand)]
enum KnowledgeCommand {
    /// Create a knowledge base
    Create {
        /// Name of the knowledge base
        name: String,
        /// Embedding model [default: the first one]
        #[arg(long)]
        model: Option<String>,
        /// Text that the model expects before a query, such as "query: " for E5
        #[arg(long)]
        query_prefix: Option<String>,
        /// Text that the model expects before a passage
        #[arg(long)]
        passage_prefix: Option<String>,
        /// Model that reads scanned pages and image files [default: they are refused]
        #[arg(long)]
        vision_model: Option<String>,
    },
    /// List the knowledge bases, or the documents in one
    List {
        /// Knowledge base whose documents to list
        name: Option<String>,
    },
    /// Add documents, and wait until they can be found
    Add {
        /// Name of the knowledge base
        name: String,
        /// Files, or folders with all the files below them, which keep their paths; a file that is there already is skipped
        #[arg(required = true)]
        files: Vec<PathBuf>,
        /// Attribute of these documents, such as patient=4711; can be repeated
        #[arg(long = "set", value_name = "KEY=VALUE", value_parser = parse_pair)]
        attributes: Vec<(String, String)>,
        /// Replace the document that has the same path and exactly the attributes of --set; for a folder, also list the documents whose files are gone
        #[arg(long)]
        replace: bool,
        /// With --json, also put the documents whose files are gone into the array, marked with `file_is_gone`
        #[arg(long, requires = "replace")]
        list_gone: bool,
        /// Erase these files after this time, such as 90d [default: never]
        #[arg(long, value_name = "DURATION", value_parser = duration::parse_seconds)]
        expires_after: Option<u32>,
        /// Have the vision model read every page of a PDF, instead of the text that it has
        #[arg(long)]
        ocr: bool,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Replace a document by a new version in one step; the conversations that cited it stay
    Replace {
        /// Name of the knowledge base
        name: String,
        /// Name or id of the document's file
        document: String,
        /// The new version
        file: PathBuf,
    },
    /// Change the attributes of a document
    #[command(group = clap::ArgGroup::new("changes").required(true).multiple(true).args(["attributes", "unset"]))]
    Set {
        /// Name of the knowledge base
        name: String,
        /// Name or id of the document's file
        document: String,
        /// Attributes to add or change
        #[arg(value_name = "KEY=VALUE", value_parser = parse_pair)]
        attributes: Vec<(String, String)>,
        /// Attribute to remove; can be repeated
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
    },
    /// Take a document out of all searches; it stays stored, with the conversations that cited it
    Withdraw {
        /// Name of the knowledge base
        name: String,
        /// Name or id of the document's file
        document: String,
    },
    /// Let searches find a withdrawn document again
    Reinstate {
        /// Name of the knowledge base
        name: String,
        /// Name or id of the document's file
        document: String,
    },
    /// Save the original of a document; no word list masks it
    Download {
        /// Name of the knowledge base
        name: String,
        /// Name or id of the document's file
        document: String,
        /// File to create
        file: PathBuf,
    },
    /// Read outdated documents again: those from earlier readers, or those that another model concerns
    Reindex {
        /// Name of the knowledge base
        name: String,
        /// Names or ids of files [default: all]
        files: Vec<String>,
        /// Model that reads scans from now on [default: it keeps its own]
        #[arg(long)]
        vision_model: Option<String>,
        /// Have the vision model read every page of a PDF, instead of the text that it has
        #[arg(long)]
        ocr: bool,
        /// Undo --ocr
        #[arg(long, conflicts_with = "ocr")]
        no_ocr: bool,
        /// Embedding model to move it to [default: it keeps its own]
        #[arg(long)]
        model: Option<String>,
        /// Text that this model expects before a query
        #[arg(long, requires = "model")]
        query_prefix: Option<String>,
        /// Text that this model expects before a passage
        #[arg(long, requires = "model")]
        passage_prefix: Option<String>,
    },
    /// List the project's uploaded documents that no knowledge base has
    Unused {
        /// Erase them, with the stored turns that used them
        #[arg(long)]
        erase: bool,
        #[command(flatten)]
        confirmation: ConsentArgs,
    },
    /// Print the text that a knowledge base would store of a document; needs no cluster
    Read {
        /// PDF, OFD, Word, Excel, PowerPoint, email, CSV, JSON, XML, HTML, Markdown or text
        file: PathBuf,
        /// Read it even if this machine cannot confine the parser with seccomp and Landlock
        #[arg(long)]
        allow_unconfined: bool,
    },
    /// Show the passages that fit a query best
    Search {
        /// Name of the knowledge base
        name: String,
        /// Text to search for
        query: String,
        /// Number of passages
        #[arg(long, default_value_t = 5)]
        limit: u32,
        /// Deployed cross-encoder that sorts the best passages
        #[arg(long)]
        reranker: Option<String>,
        #[command(flatten)]
        attribute_filter: AttributeFilterArgs,
    },
    /// Have a model answer from the documents, and show its sources
    Ask {
        /// Name of the knowledge base
        name: String,
        /// Question to answer from the documents
        question: String,
        /// Model that answers [default: the first that is ready]
        #[arg(long)]
        model: Option<String>,
        /// Deployed cross-encoder that sorts the best passages
        #[arg(long)]
        reranker: Option<String>,
        #[command(flatten)]
        attribute_filter: AttributeFilterArgs,
    },
    /// Erase documents and their files; old backups keep them, encrypted
    #[command(group = clap::ArgGroup::new("which").required(true).args(["files", "conditions", "all"]))]
    Remove {
        /// Name of the knowledge base
        name: String,
        #[command(flatten)]
        removal: remove::RemoveArgs,
    },
}

pub async fn run(args: KnowledgeArgs, globals: &crate::GlobalArgs) -> anyhow::Result<()> {
    let is_read_only = matches!(
        args.command,
        KnowledgeCommand::List { .. }
            | KnowledgeCommand::Download { .. }
            | KnowledgeCommand::Search { .. }
            | KnowledgeCommand::Ask { .. }
    );
    match execute(args, globals).await {
        Err(error) if !is_read_only => Err(explain_missing_permission(error)),
        result => result,
    }
}

/// Names the permission that a change needs. A change begins with a look-up, whose refusal names a permission that
/// would not be enough.
fn explain_missing_permission(error: anyhow::Error) -> anyhow::Error {
    let is_forbidden = matches!(
        error.downcast_ref(),
        Some(ApiErrorResponse { status: 403, .. })
    );
    if is_forbidden && format!("{error:#}").contains("`documents`") {
        return error
            .context("this command needs the operation `files`, which includes `documents`");
    }
    error
}

async fn execute(args: KnowledgeArgs, globals: &crate::GlobalArgs) -> anyhow::Result<()> {
    let as_json = globals.json;
    if let KnowledgeCommand::Read {
        file,
        allow_unconfined,
    } = &args.command
    {
        if *allow_unconfined {
            izar_documents::reader::allow_unconfined();
        }
        return read::run(file, as_json).await;
    }
    let api = InferenceApiClient::new(&args.connection, globals)?;
    match args.command {
        KnowledgeCommand::Read { .. } => unreachable!("it needs no API, and has run above"),
        KnowledgeCommand::Create {
            name,
            model,
            query_prefix,
            passage_prefix,
            vision_model,
        } => {
            let body = json!({
                "name": name, "model": model, "query_prefix": query_prefix, "passage_prefix": passage_prefix,
                "vision_model": vision_model,
            });
            create_store(&api, &name, &body, as_json).await
        }
        KnowledgeCommand::List { name: None } => list_stores(&api, as_json).await,
        KnowledgeCommand::List { name: Some(name) } => {
            list::run(&api, &find_store_id(&api, &name).await?, as_json).await
        }
        KnowledgeCommand::Add {
            name,
            files,
            attributes,
            replace,
            list_gone,
            expires_after,
            ocr,
            consent,
        } => {
            let options = add::AddDocumentSettings {
                attributes: collect_attributes(attributes)?,
                replace_by_name: replace.then_some(consent),
                lifetime_s: expires_after.map(u64::from),
                forces_ocr: ocr,
                lists_gone: list_gone,
            };
            let store = find_store_id(&api, &name).await?;
            if let Some(seconds) = options.lifetime_s {
                let lifetime = show::duration(1000 * seconds);
                eprintln!("izar: note: each new file is erased {lifetime} after its upload");
            }
            add::run(&api, &store, folders::expand(&files)?, options, as_json).await
        }
        KnowledgeCommand::Replace {
            name,
            document,
            file,
        } => {
            ensure!(
                !file.is_dir(),
                "{} is a folder; name one file",
                file.display()
            );
            let store = find_store_id(&api, &name).await?;
            let options = add::AddDocumentSettings {
                attributes: json!({}),
                replace_by_name: None,
                lifetime_s: None,
                forces_ocr: false,
                lists_gone: false,
            };
            let old = list::find_one_document(&api, &store, &document).await?;
            let files = vec![folders::LocalFile::replacing(&file, old)];
            add::run(&api, &store, files, options, as_json).await
        }
        KnowledgeCommand::Set {
            name,
            document,
            attributes,
            unset,
        } => {
            let store = find_store_id(&api, &name).await?;
            let set = collect_attributes(attributes)?;
            attributes::run(&api, &store, &document, set, &unset, as_json).await
        }
        KnowledgeCommand::Withdraw { name, document } => {
            withdraw::withdraw(&api, &find_store_id(&api, &name).await?, &document, as_json).await
        }
        KnowledgeCommand::Reinstate { name, document } => {
            withdraw::reinstate(&api, &find_store_id(&api, &name).await?, &document, as_json).await
        }
        KnowledgeCommand::Download {
            name,
            document,
            file,
        } => {
            sources::download(
                &api,
                &find_store_id(&api, &name).await?,
                &document,
                &file,
                as_json,
            )
            .await
        }
        KnowledgeCommand::Reindex {
            name,
            files,
            vision_model,
            ocr,
            no_ocr,
            model,
            query_prefix,
            passage_prefix,
        } => {
            let store = find_store_id(&api, &name).await?;
            let mut named = Vec::new();
            for file in &files {
                named.push(list::find_one_document(&api, &store, file).await?);
            }
            if model.is_some() || vision_model.is_some() {
                let body = json!({
                    "model": model, "query_prefix": query_prefix, "passage_prefix": passage_prefix,
                    "vision_model": vision_model,
                });
                let path = format!("/v1/vector_stores/{store}");
                let before = api.get(&path).await?["vision_model"].take();
                let after = api.post(&path, &body).await?["vision_model"].take();
                // A route's name is stored as that of its deployment.
                ensure!(
                    vision_model.is_none_or(|name| after == name || after != before),
                    OLD_CONTROLLER_MESSAGE
                );
            }
            let forces_ocr = (ocr || no_ocr).then_some(ocr);
            reindex::run(&api, &store, named, forces_ocr, as_json).await
        }
        KnowledgeCommand::Unused {
            erase,
            confirmation,
        } => unused::run(&api, erase.then_some(confirmation), as_json).await,
        KnowledgeCommand::Search {
            name,
            query,
            limit,
            reranker,
            attribute_filter,
        } => {
            let options = KnowledgeSearchOptions {
                reranker,
                attribute_filter,
            };
            search::run(&api, &name, &query, limit, &options, as_json).await
        }
        KnowledgeCommand::Ask {
            name,
            question,
            model,
            reranker,
            attribute_filter,
        } => {
            let options = KnowledgeSearchOptions {
                reranker,
                attribute_filter,
            };
            search::ask(&api, &name, &question, model, &options, as_json).await
        }
        KnowledgeCommand::Remove { name, removal } => {
            remove::run(&api, &find_store_id(&api, &name).await?, removal, as_json).await
        }
    }
}

/// Creates a knowledge base, unless there is one with this name.
async fn create_store(
    api: &InferenceApiClient,
    name: &str,
    body: &Value,
    as_json: bool,
) -> anyhow::Result<()> {
    let stores = api.list_all("/v1/vector_stores").await?;
    ensure!(
        stores.iter().all(|store| store["name"] != name),
        "there is already a knowledge base named {name}"
    );
    let store = api.post("/v1/vector_stores", body).await?;
    names::warn_if_similar("knowledge base", name, store_names(&stores));
    show::print(as_json, &store, |store| {
        format!(
            "created {name} ({}), which uses {}\n",
            json_text(&store["id"]),
            json_text(&store["model"])
        )
    })
}

async fn list_stores(api: &InferenceApiClient, as_json: bool) -> anyhow::Result<()> {
    let columns = [
        ("NAME", "/name"),
        ("ID", "/id"),
        ("MODEL", "/model"),
        ("DOCUMENTS", "/file_counts/completed"),
    ];
    let stores = api.list_all("/v1/vector_stores").await?;
    show::print(as_json, &stores, |all| json_table(all, &columns))?;
    for store in stores.iter().filter(|store| store["needs_reindex"] == true) {
        let name = printable::line(&json_text(&store["name"]));
        eprintln!(
            "izar: note: {name} has documents from earlier readers or from an earlier model; run: izar knowledge reindex {}",
            json_text(&store["id"])
        );
    }
    Ok(())
}

/// Returns the id of a knowledge base.
async fn find_store_id(api: &InferenceApiClient, name: &str) -> anyhow::Result<String> {
    let mut stores = api.list_all("/v1/vector_stores").await?;
    let hint = printable::line(&names::did_you_mean(name, store_names(&stores)));
    stores.retain(|store| store["name"] == name || store["id"] == name);
    let candidates = Vec::from_iter(stores.iter().map(describe_store));
    consent::require_one_meaning(name, &candidates, "give one of their ids")?;
    let store = stores.first().with_context(|| {
        format!("there is no knowledge base {name}; see: izar knowledge list{hint}")
    })?;
    Ok(json_text(&store["id"]))
}

fn describe_store(store: &Value) -> String {
    let [name, id] = ["name", "id"].map(|field| json_text(&store[field]));
    printable::line(&format!("{name} ({id})"))
}

fn store_names(stores: &[Value]) -> impl Iterator<Item = &str> {
    stores.iter().filter_map(|store| store["name"].as_str())
}

/// Prints which of several files is next.
fn print_progress(index: usize, count: usize, name: &str, as_json: bool) {
    if count > 1 && !as_json {
        eprintln!("[{}/{count}] {name}", index + 1);
    }
}
