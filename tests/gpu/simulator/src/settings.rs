//! What the environment asks for. `../../simulate` describes each variable.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::LazyLock;

pub static SETTINGS: LazyLock<Settings> = LazyLock::new(|| Settings {
    cards: list("FAKE_CARDS")
        .iter()
        .map(|card| Model::parse(card))
        .collect(),
    version: variable("FAKE_VERSION").unwrap_or(12090),
    folder: variable("FAKE_FOLDER"),
    init: variable("FAKE_INIT").unwrap_or(0),
    miss: variable("FAKE_MISS"),
    fault: variable("FAKE_FAULT"),
    is_dry: variable::<u8>("FAKE_DRY") == Some(1),
    hang: variable("FAKE_HANG"),
    hang_graphs: variable("FAKE_HANG_GRAPHS"),
    hang_kernel: variable("FAKE_HANG_KERNEL"),
    corrupt: list("FAKE_CORRUPT"),
});

pub struct Settings {
    pub cards: Vec<Model>,
    pub version: i32,
    folder: Option<PathBuf>,
    pub init: i32,
    pub miss: Option<u64>,
    pub fault: Option<u64>,
    pub is_dry: bool,
    pub hang: Option<PathBuf>,
    pub hang_graphs: Option<PathBuf>,
    hang_kernel: Option<String>,
    corrupt: Vec<String>,
}

/// A type of card.
pub struct Model {
    pub name: String,
    pub architecture: i32,
    pub bytes: usize,
}

impl Settings {
    /// Whether a kernel, `graphs` or `sums` must give wrong results.
    pub fn corrupts(&self, name: &str) -> bool {
        self.corrupt
            .iter()
            .any(|start| start == "all" || name.starts_with(start))
    }

    /// Whether the launch of a kernel must never return.
    pub fn hangs(&self, name: &str) -> bool {
        self.hang_kernel
            .as_ref()
            .is_some_and(|start| name.starts_with(start))
    }

    /// Adds a line to a file of the report, if there is one.
    pub fn record(&self, file: &str, line: std::fmt::Arguments<'_>) {
        let Some(folder) = &self.folder else { return };
        let file = File::options()
            .create(true)
            .append(true)
            .open(folder.join(file));
        let written = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
        written.expect("FAKE_FOLDER can be written");
    }
}

impl Model {
    fn parse(text: &str) -> Self {
        let parsed = || {
            let mut parts = text.split(':');
            Some(Self {
                name: parts.next()?.to_owned(),
                architecture: parts.next()?.parse().ok()?,
                bytes: parts.next()?.parse::<usize>().ok()? << 20,
            })
        };
        parsed().unwrap_or_else(|| refuse("FAKE_CARDS", text))
    }
}

fn variable<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| refuse(name, &text)))
}

fn list(name: &str) -> Vec<String> {
    let text: String = variable(name).unwrap_or_default();
    text.split_terminator(',').map(str::to_owned).collect()
}

fn refuse(name: &str, text: &str) -> ! {
    eprintln!("simulated card: {name}: `{text}` is not valid; see `tests/gpu/simulate --help`");
    std::process::exit(2)
}
