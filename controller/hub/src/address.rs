//! Reads the address of a model's page or file, as it is copied from a browser. Pure.
//!
//! An address is only taken apart, and never fetched. Requests go to the hub's configured endpoint, so no caller can
//! point a controller at another server. Errors do not repeat the address, which may hold a token.

use anyhow::{Context, bail, ensure};
use percent_encoding::percent_decode_str;
use url::Url;

use crate::settings::HubSite;

/// The longest address. Those of the longest names and paths have less than half as much.
const MAX_ADDRESS_BYTES: usize = 2048;

/// First segments that the hubs use for pages of their own.
const OTHER_PAGES: [&str; 10] = [
    "api",
    "blog",
    "collections",
    "docs",
    "organization",
    "organizations",
    "papers",
    "profile",
    "settings",
    "tasks",
];

/// Tabs of a model's page. An unknown one is refused, because it may name a revision.
const TABS_WITHOUT_REVISION: [&str; 9] = [
    "colab",
    "comments",
    "community",
    "discussions",
    "feedback",
    "kaggle",
    "metrics",
    "settings",
    "tensorboard",
];

const TWO_CHOICES_MESSAGE: &str = "the address names two revisions or two files; remove one";

const NO_MODEL_MESSAGE: &str =
    "this address names no model; use that of a model's page, which has OWNER/NAME";

/// What an address says. The texts are not checked yet.
pub(crate) struct HubAddress {
    pub site: HubSite,
    pub owner: String,
    pub name: String,
    pub revision: Option<String>,
    /// A GGUF file, or the quantization or folder that stands for one.
    pub gguf_choice: Option<String>,
}

/// Whether a text is meant as an address, of whatever host, and not as `OWNER/NAME`.
pub fn is_address(text: &str) -> bool {
    let text = text.trim();
    let (host, path) = text.split_once('/').unwrap_or((text, ""));
    // A revision and a GGUF file may have slashes of their own.
    let repository = path.split(['@', ':']).next().unwrap_or_default();
    let is_other_host = host.trim_matches('.').contains('.') && repository.contains('/');
    text.contains("://") || site_of(host).is_some() || is_other_host
}

impl HubAddress {
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let url = parse_url(text.trim())?;
        let host = url.host_str().unwrap_or_default();
        let Some(site) = site_of(host) else {
            bail!(
                "{host} is neither Hugging Face nor ModelScope; if it is a mirror, give OWNER/NAME, and name the mirror in HF_ENDPOINT or MODELSCOPE_ENDPOINT"
            );
        };
        ensure!(
            url.username().is_empty() && url.password().is_none() && url.port().is_none(),
            "a hub's address has no user, password or port; a token belongs in HF_TOKEN or MODELSCOPE_API_TOKEN"
        );

        let segments: Vec<_> = url
            .path()
            .split('/')
            .filter(|segment| !segment.is_empty())
            .map(|segment| percent_decode_str(segment).decode_utf8_lossy())
            .collect();
        let segments: Vec<&str> = segments.iter().map(|segment| &**segment).collect();
        let [owner, name, page @ ..] = strip_section(&segments)? else {
            bail!(NO_MODEL_MESSAGE);
        };
        // Ollama's addresses end in a quantization, and Git's in `.git`.
        let (name, quantization) = match name.split_once(':') {
            Some((name, quantization)) => (name, Some(quantization.to_owned())),
            None => (name.strip_suffix(".git").unwrap_or(name), None),
        };
        let mut address = Self {
            site,
            owner: (*owner).to_owned(),
            name: name.to_owned(),
            revision: None,
            gguf_choice: quantization,
        };
        address.read_page(page)?;
        address.read_query(&url)?;
        Ok(address)
    }

    /// Reads the segments after `OWNER/NAME`.
    fn read_page(&mut self, page: &[&str]) -> anyhow::Result<()> {
        let (is_folder, rest) = match page {
            // Only a pull request has files of its own.
            ["discussions", number, "files"] => {
                return set_once(&mut self.revision, &format!("refs/pr/{number}"));
            }
            [] | ["summary" | "files"] => return Ok(()),
            [tab, ..] if TABS_WITHOUT_REVISION.contains(tab) => return Ok(()),
            ["compare", ..] => bail!(TWO_CHOICES_MESSAGE),
            ["tree" | "commit" | "commits", rest @ ..] => (true, rest),
            ["blob" | "resolve" | "raw" | "blame" | "edit", rest @ ..]
            | ["file", "view", rest @ ..] => (false, rest),
            _ => bail!(NO_MODEL_MESSAGE),
        };
        // A pull request's revision, `refs/pr/1`, is also written without escapes.
        let revision_length = if rest.first() == Some(&"refs") { 3 } else { 1 };
        let (revision, path) = rest
            .split_at_checked(revision_length)
            .context(NO_MODEL_MESSAGE)?;
        set_once(&mut self.revision, &revision.join("/"))?;
        match path.join("/") {
            path if path.is_empty() => Ok(()),
            // Repositories have a folder for each quantization that comes in parts.
            folder if is_folder => set_once(&mut self.gguf_choice, &folder),
            file => self.read_file(&file),
        }
    }

    /// Reads the parameters with which the hubs' pages select a revision or a file. Others mean nothing here.
    fn read_query(&mut self, url: &Url) -> anyhow::Result<()> {
        for (key, value) in url.query_pairs().filter(|(_, value)| !value.is_empty()) {
            match key.to_ascii_lowercase().as_str() {
                "revision" | "version" => set_once(&mut self.revision, &value)?,
                "show_file_info" | "filename" | "filepath" => self.read_file(&value)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// A file such as `config.json` stands for its checkpoint.
    fn read_file(&mut self, path: &str) -> anyhow::Result<()> {
        if path.to_ascii_lowercase().ends_with(".gguf") {
            return set_once(&mut self.gguf_choice, path);
        }
        // A folder may hold another model than the one at the top.
        ensure!(
            !path.contains('/'),
            "of the files in a repository's folders, only GGUF files can be pulled; use the address of the model's page"
        );
        Ok(())
    }
}

fn parse_url(text: &str) -> anyhow::Result<Url> {
    ensure!(
        text.len() <= MAX_ADDRESS_BYTES,
        "the address has {} bytes; the limit is {MAX_ADDRESS_BYTES}",
        text.len()
    );
    let before_path = text.split('/').next().unwrap_or_default();
    let scheme = if before_path.ends_with(':') {
        ""
    } else {
        "https://"
    };
    Url::parse(&format!("{scheme}{text}"))
        .ok()
        .filter(|url| matches!(url.scheme(), "https" | "http"))
        .context("this is not the address of a web page; copy it again, or give OWNER/NAME")
}

fn site_of(host: &str) -> Option<HubSite> {
    let host = host.to_ascii_lowercase();
    match host.strip_prefix("www.").unwrap_or(&host) {
        "huggingface.co" | "hf.co" => Some(HubSite::HuggingFace),
        "modelscope.cn" => Some(HubSite::ModelScope),
        "modelscope.ai" => Some(HubSite::ModelScopeInternational),
        _ => None,
    }
}

/// The segments from `OWNER` on. Fails for the sections of a hub that have no models.
fn strip_section<'a>(segments: &'a [&'a str]) -> anyhow::Result<&'a [&'a str]> {
    match segments {
        ["datasets", ..] => bail!("this is the address of a data set; use that of a model"),
        ["spaces" | "studios", ..] => {
            bail!("this is the address of a space, which is an application; use that of a model")
        }
        ["models", rest @ ..] => Ok(rest),
        [first, ..] if OTHER_PAGES.contains(first) => bail!(NO_MODEL_MESSAGE),
        _ => Ok(segments),
    }
}

fn set_once(slot: &mut Option<String>, value: &str) -> anyhow::Result<()> {
    let known = slot.get_or_insert_with(|| value.to_owned());
    ensure!(known.as_str() == value, TWO_CHOICES_MESSAGE);
    Ok(())
}
