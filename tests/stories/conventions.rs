//! Checks the source code against conventions: the layers of crates, one home for each
//! library, headers, limits.
//!
//! It simply reads lines without comments and string literals. That needs no compiler, and finds
//! what reviewers may overlook.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use izar_tests::binaries::repository;

mod durable;
mod layers;
mod subjects;
mod tasks;

/// A longer file contains more than one idea.
const LINES: usize = 1000;

/// A source file: its path from the repository's root, and its text.
struct Source {
    path: String,
    text: String,
    /// The lines without comments and without the content of strings.
    code: Vec<String>,
}

fn sources() -> &'static [Source] {
    static SOURCES: LazyLock<Vec<Source>> = LazyLock::new(read_sources);
    &SOURCES
}

fn read_sources() -> Vec<Source> {
    let root = repository();
    let mut paths = Vec::new();
    for member in ["common", "controller", "agent", "cli", "tests"] {
        rust_files(&root.join(member), &mut paths);
    }
    assert!(paths.len() > 50, "the sources are found: {}", paths.len());
    paths.sort();
    paths.iter().map(|path| source(&root, path)).collect()
}

fn rust_files(folder: &Path, out: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder)
        .expect("a folder of the repository")
        .flatten()
    {
        let path = entry.path();
        if path.is_dir() && entry.file_name() != "target" {
            rust_files(&path, out);
        } else if path.extension().is_some_and(|e| e == "rs") {
            out.push(path);
        }
    }
}

fn source(root: &Path, path: &Path) -> Source {
    let text = std::fs::read_to_string(path).expect("a source file is UTF-8");
    let path = path
        .strip_prefix(root)
        .expect("it lies in the repository")
        .display()
        .to_string();
    let code = text.lines().map(strip).collect();
    Source { path, text, code }
}

/// Removes the content of string literals and the line comment.
fn strip(line: &str) -> String {
    let mut out = String::new();
    let mut in_string = false;
    let mut characters = line.chars().peekable();
    while let Some(c) = characters.next() {
        match c {
            '\\' if in_string => {
                characters.next();
            }
            // A quote in a character literal does not start a string.
            '\'' if !in_string && characters.peek() == Some(&'"') => {
                characters.next();
            }
            '"' => {
                in_string = !in_string;
                out.push('"');
            }
            '/' if !in_string && characters.peek() == Some(&'/') => break,
            _ if in_string => {}
            _ => out.push(c),
        }
    }
    out
}

/// Whether a line uses `library` as the root of a path: `library::x`, `use library;`, `use library
/// as`.
fn names(line: &str, library: &str) -> bool {
    line.match_indices(library).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = &line[at + library.len()..];
        let root = before.is_none_or(|c| !c.is_alphanumeric() && c != '_' && c != ':' && c != '.');
        let used = line
            .trim_start()
            .trim_start_matches("pub ")
            .starts_with("use ");
        root && (after.starts_with("::")
            || used && (after.starts_with(';') || after.starts_with(" as ")))
    })
}

/// Fails with a list of all lines for which `wrong` returns true.
fn check(rule: &str, mut wrong: impl FnMut(&Source, &str) -> bool) {
    let mut places = Vec::new();
    for source in sources() {
        for (i, line) in source.code.iter().enumerate() {
            if wrong(source, line) {
                places.push(format!("{}:{}: {}", source.path, i + 1, line.trim()));
            }
        }
    }
    assert!(places.is_empty(), "{rule}:\n{}", places.join("\n"));
}

#[test]
fn only_the_kernels_and_v4_know_whether_gpus_are_built() {
    let is_above_kernels = |source: &&Source| {
        let folders = ["agent/models/src", "agent/engine/src", "agent/src"];
        folders.iter().any(|folder| source.path.starts_with(folder))
            && !source.path.starts_with("agent/models/src/v4")
    };
    for source in sources().iter().filter(is_above_kernels) {
        for feature in ["gpu", "cuda", "wgpu"] {
            let branch = format!("feature = \"{feature}\"");
            assert!(
                !source.text.contains(&branch),
                "{} has {branch}; move it behind `Ops`",
                source.path
            );
        }
    }
}

#[test]
fn each_library_has_one_home() {
    let homes: &[(&str, &[&str])] = &[
        ("quinn", &["common/src/quic"]),
        (
            "rustls",
            &["common/src/tls", "common/src/quic", "tests/harness/client"],
        ),
        // The listener and the clients wrap a stream; their TLS settings come from `common/tls`.
        (
            "tokio_rustls",
            &[
                "common/src/tls",
                "controller/api/src",
                "controller/cluster/src/audit/syslog",
                "common/http/src",
                "cli/client/src/generator/canned_server",
                "tests/harness/client",
                "tests/tools/acceptance",
                "tests/tools/acceptance/api",
            ],
        ),
        ("jsonwebtoken", &["controller/admin/src/control/oidc"]),
        ("reqwest", &["common/http/src"]),
        ("sse_core", &["common/http/src/events"]),
        // Listeners, and the bare connections of load generators.
        (
            "hyper_util",
            &[
                "controller/api/src",
                "controller/admin/src/control",
                "common/http/src/connect",
                "tests/tools/acceptance",
            ],
        ),
        ("backon", &["common/src/backoff"]),
        ("boon", &["controller/hosted/src/schema"]),
        ("lettre", &["controller/admin/src/alerts/mail"]),
        ("opentelemetry", &["controller/cluster/src/traces"]),
        ("opentelemetry_sdk", &["controller/cluster/src/traces"]),
        ("daachorse", &["controller/filter/src/terms"]),
        (
            "hanconv",
            &[
                "controller/filter/src/fold",
                "controller/search/src/keywords/fold",
            ],
        ),
        (
            "icu_normalizer",
            &[
                "controller/filter/src/fold",
                "controller/search/src/keywords/fold",
                "controller/documents/src/document/pdf/fonts",
                "cli/src/models/compare/rules",
            ],
        ),
        (
            "icu_properties",
            &[
                "controller/filter/src/fold",
                "controller/filter/src/numbers/narrow",
            ],
        ),
        ("cryptoki", &["controller/cluster/src/kms/pkcs11"]),
        (
            "moka",
            &[
                "controller/inference/src/cache",
                "controller/inference/src/image_cache",
                "controller/search/src/cache",
                "agent/src/link/pixels",
            ],
        ),
        ("redis", &["controller/inference/src/cache/remote"]),
        ("multer", &["controller/gateway/src/form"]),
        ("pulldown_cmark", &["controller/documents/src/document"]),
        ("scraper", &["controller/documents/src/document"]),
        (
            "hayro_interpret",
            &[
                "controller/documents/src/document/pdf",
                "controller/documents/src/document/tests/pdf",
            ],
        ),
        ("seccompiler", &["controller/documents/src/reader/sandbox"]),
        ("roxmltree", &["controller/documents/src/document"]),
        ("diskann", &["controller/search/src/centroids"]),
        ("tantivy", &["controller/search/src/keywords"]),
        ("jieba_rs", &["controller/search/src/keywords"]),
        ("symphonia", &["controller/documents/src/audio"]),
        ("rusty_opus", &["controller/documents/src/audio"]),
        ("rubato", &["controller/documents/src/audio"]),
        ("ratatui", &["cli/src/top"]),
        ("comfy_table", &["cli/terminal/src/show"]),
        ("bytesize", &["cli/terminal/src/show", "agent/src/inspect"]),
        ("indicatif", &["cli/terminal/src/progress"]),
        ("shlex", &["cli/dev/src"]),
        (
            "data_encoding",
            &[
                "common/src/id",
                "common/src/seal",
                "controller/hub/src/repository",
            ],
        ),
        ("rcgen", &["common/src/tls"]),
        ("x509_parser", &["common/src/tls"]),
        ("bincode", &["common/src/wire"]),
        ("ciborium", &["common/src/wire/extensible"]),
        ("crc32fast", &["common/src/wire"]),
        (
            "tokenizers",
            &["common/text/src", "common/formats/src/model/classes"],
        ),
        ("deepseek_recipe_core", &["common/text/src"]),
        ("deepseek_recipe_encoding", &["common/text/src"]),
        ("minijinja", &["common/text/src"]),
        ("minijinja_contrib", &["common/text/src"]),
        (
            "ring",
            &[
                "common/src/seal",
                "common/src/signature",
                "common/src/id",
                "common/src/blob",
                "common/src/image",
                "controller/hub/src/repository",
                "controller/admin/src/control/oidc",
                "common/src/tls",
                "common/src/quic",
            ],
        ),
        (
            "jiff",
            &[
                "controller/state/src/calendar",
                "common/src/clock",
                "common/src/logging",
                "common/text/src/template/time",
            ],
        ),
        (
            "ipnet",
            &[
                "common/http/src/proxy",
                "controller/state/src/access/policy",
                "controller/config/src/api/proxies",
            ],
        ),
        ("ppp", &["controller/api/src/listener/proxy_header"]),
        (
            "toml",
            &[
                "common/src/config",
                "agent/kernels/src/cuda/tensor_cores/tiles",
            ],
        ),
        ("systemd_journal_logger", &["common/src/logging"]),
        ("sd_notify", &["common/src/service"]),
        ("listenfd", &["common/src/service"]),
        ("tower_http", &["controller/gateway/src/access"]),
        (
            "axum",
            &[
                "controller/gateway/src",
                "controller/api/src",
                "controller/admin/src/control",
            ],
        ),
        (
            "redb",
            &[
                "controller/migration/src/directory",
                "controller/consensus/src/raft/log",
                "controller/disk/src",
                "tests/stories/stored_on_disk",
                "controller/consensus/src/texts/index",
            ],
        ),
        (
            "lz4_flex",
            &[
                "controller/disk/src/trail",
                "controller/state/src/base/trail",
            ],
        ),
        ("raft", &["controller/consensus/src/raft"]),
        ("slog", &["controller/consensus/src/raft"]),
        ("object_store", &["controller/s3/src", "cli/store/src"]),
        ("prometheus_client", &["controller/cluster/src/metrics"]),
        ("strsim", &["cli/src/names/similar"]),
        ("tar", &["cli/src/bundle"]),
        (
            "flate2",
            &[
                "cli/src/bundle",
                "controller/documents/src/document/pdf",
                "controller/documents/src/image",
                "controller/services/src/speech",
            ],
        ),
        (
            "hdrhistogram",
            &[
                "controller/history/src/distribution",
                "cli/src/bench",
                "cli/client/src/generator",
            ],
        ),
        (
            "burn",
            &["agent/models/src", "agent/kernels/src", "agent/cpu/src"],
        ),
        ("burn_flex", &["agent/kernels/src", "agent/cpu/src"]),
        ("burn_cubecl", &["agent/kernels/src/cuda"]),
        ("cubecl", &["agent/kernels/src/cuda"]),
        ("cubecl_cpp", &["agent/kernels/src/cuda/nvidia"]),
        ("pliron", &["agent/kernels/src/cuda/nvidia"]),
        (
            "cubecl_environment",
            &[
                "agent/kernels/src/cuda/compiled",
                "agent/kernels/src/cuda/stream",
            ],
        ),
        ("cubecl_server", &["agent/kernels/src/cuda/stream"]),
        ("cubecl_cuda", &["agent/kernels/src/cuda"]),
        ("cudarc", &["agent/kernels/src/cuda"]),
        ("nvml_wrapper", &["agent/src/gpu/nvml"]),
        ("nvml_wrapper_sys", &["tests/gpu/nvml/src"]),
        // Our implementation is tested against the format's own library.
        (
            "safetensors",
            &[
                "common/formats/src/safetensors",
                "common/formats/src/model/weights",
            ],
        ),
    ];
    let own_module_named_raft =
        |path: &str, line: &str| path.starts_with("controller/") && line.contains("crate::raft");
    for (library, allowed) in homes {
        check(
            &format!("{library} is named outside {allowed:?}"),
            |source, line| {
                names(line, library)
                    && !allowed.iter().any(|home| in_home(&source.path, home))
                    && !own_module_named_raft(&source.path, line)
                    && !is_own_module(source, library)
            },
        );
    }
}

/// Whether a path belongs to the module `home`: its file, or any file in its folder.
fn in_home(path: &str, home: &str) -> bool {
    path.strip_prefix(home)
        .is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
}

/// If a file declares or imports one of our modules with the library's name, the name refers to
/// that module.
fn is_own_module(source: &Source, library: &str) -> bool {
    let module = |line: &str| line.trim_start_matches("pub ") == format!("mod {library};");
    let import = |line: &str| {
        let ours = ["use crate::", "use super::", "use izar_"]
            .iter()
            .any(|start| line.starts_with(start));
        let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
        let item =
            !line.contains(&format!("{library}::")) || line.contains(&format!("{library}::{{self"));
        ours && item && words.any(|word| word == library)
    };
    source
        .code
        .iter()
        .any(|line| module(line.trim()) || import(line.trim()))
}

#[test]
fn every_file_has_a_header_and_is_not_too_long() {
    let mut wrong = Vec::new();
    for source in sources() {
        let lines = source.text.lines().count();
        let head = source.text.lines().next().unwrap_or_default();
        if !head.starts_with("//! ") || head.len() < 20 {
            wrong.push(format!(
                "{} does not open with `//!` and what it is",
                source.path
            ));
        }
        if lines > LINES {
            wrong.push(format!(
                "{} has {lines} lines, the limit is {LINES}",
                source.path
            ));
        }
        if source.path.ends_with("/mod.rs") {
            wrong.push(format!("{} is named mod.rs", source.path));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_channel_is_bounded() {
    check("an unbounded channel", |_, line| {
        let empty = |name: &str| {
            line.match_indices(name).any(|(at, _)| {
                let rest = line[at + name.len()..].trim_start();
                let rest = if let Some(generic) = rest.strip_prefix("::<") {
                    generic.rsplit_once('>').map_or(rest, |(_, rest)| rest)
                } else {
                    rest
                };
                rest.starts_with("()")
            })
        };
        line.contains("unbounded_channel")
            || line.contains("mpsc::unbounded")
            || empty("mpsc::channel")
            || empty("unbounded")
    });
}

#[test]
fn no_code_is_unfinished_and_no_test_is_ignored() {
    check(
        "a test that does not run, or code that is not there",
        |_, line| {
            ["#[ignore", "todo!(", "unimplemented!(", "dbg!("]
                .iter()
                .any(|word| line.contains(word))
        },
    );
}

#[test]
fn unsafe_code_is_limited_to_kernels_and_fake_libraries() {
    // Unsafe code is allowed in kernels, for mapping their memory, and for the C functions of a
    // library.
    let allowed = [
        "agent/cpu/src/",
        "agent/kernels/src/",
        "tests/gpu/nvml/src/",
        "tests/gpu/simulator/src/api",
        "tests/simulation/src/kernel/calls",
    ];
    check("unsafe code outside its homes", |source, line| {
        // A browser's security policy has words such as `wasm-unsafe-eval`.
        let used = line
            .replace("unsafe-", "")
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .any(|word| word == "unsafe");
        used && !allowed.iter().any(|home| source.path.starts_with(home))
    });
}

#[test]
fn replicated_state_is_deterministic() {
    check(
        "state reads a clock, draws at random or counts in floats",
        |source, line| {
            let exempt = ["tests", "sites/tests", "numbers/tests"];
            let module = ["state", "filter", "tables"]
                .iter()
                .find_map(|name| source.path.strip_prefix(&format!("controller/{name}/src/")));
            let pure =
                module.is_some_and(|module| !exempt.iter().any(|home| in_home(module, home)));
            let impure = ["SystemTime", "Instant::now", "wall_ms", "rand::"];
            let float = line
                .split(|c: char| !c.is_alphanumeric() && c != '_')
                .any(|word| word == "f32" || word == "f64");
            pure && (float || impure.iter().any(|word| line.contains(word)))
        },
    );
}

#[test]
fn every_event_is_logged_by_its_name() {
    let events: Vec<&str> = izar_common::events::ALL_LOG_EVENT_IDS
        .iter()
        .map(|(name, _)| *name)
        .collect();
    let mut told = BTreeMap::new();
    check("a message_id that is no event", |source, line| {
        for (at, _) in line.match_indices("message_id = ") {
            let rest = &line[at + "message_id = ".len()..];
            let name: String = rest
                .trim_start_matches("events::")
                .chars()
                .take_while(|c| *c == '_' || c.is_ascii_uppercase())
                .collect();
            if !rest.starts_with("events::") || !events.contains(&name.as_str()) {
                return true;
            }
            told.insert(name, source.path.clone());
        }
        false
    });
    let silent: Vec<_> = events
        .iter()
        .filter(|name| !told.contains_key(**name))
        .collect();
    assert!(silent.is_empty(), "nobody tells of {silent:?}");
}

#[test]
fn these_rules_parse_code_correctly() {
    assert!(
        names("use quinn::Connection;", "quinn") && names("    quinn::Endpoint::new()", "quinn")
    );
    assert!(names("use rustls as tls;", "rustls") && names("pub use redb;", "redb"));
    assert!(!names("let quinn_like = 1;", "quinn") && !names("quinn::crypto::rustls::X", "rustls"));
    assert!(
        !names("use tokio_rustls::TlsStream;", "rustls") && !names("self.redb::<u8>()", "redb")
    );
    assert_eq!(
        strip(r#"let a = "x // todo!()"; // quinn::"#),
        r#"let a = ""; "#
    );
    assert!(
        in_home("common/src/quic.rs", "common/src/quic")
            && in_home("common/src/quic/a.rs", "common/src/quic")
    );
    assert!(!in_home("common/src/quickly.rs", "common/src/quic"));
}
