//! Serves the manual at `/manual/`: the static site that `docs/site/build` makes, if it is installed.
//!
//! The console keeps administrators' keys in the storage of the same origin, and the site's scripts come from
//! a generator. So every file is sent with the policy `sandbox`, under which a browser treats it as another origin.
//!
//! The files are read once, at the start. No request reaches the disk, and the manual stays that of the running
//! version while an upgrade replaces it.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use bytes::Bytes;
use izar_config::Config;

use super::console::content_type;

/// The site stays in memory. It takes a small part of this, so a larger folder is something else.
const MAX_MANUAL_FOLDER_BYTES: u64 = 64 << 20;

/// Never add `allow-same-origin` or `allow-popups-to-escape-sandbox`. The search runs in WebAssembly.
const MANUAL_CONTENT_SECURITY_POLICY: &str = "sandbox allow-scripts allow-downloads; default-src 'none'; \
    script-src 'self' 'wasm-unsafe-eval'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const MANUAL_MISSING_MESSAGE: &str = "The manual is not installed on this controller. Read docs/README.md in Izar's source.\n\
    此控制器未安装手册。请阅读 Izar 源码中的 docs/zh-CN/README.md。\n";

/// The site's files, by their paths below `/manual/`. Empty if it is not installed.
#[derive(Default)]
pub struct ManualWebsite {
    files: HashMap<String, Bytes>,
}

impl ManualWebsite {
    /// Reads `$IZAR_MANUAL`, or else `../share/izar/manual` from the program's folder. A controller works
    /// without its manual, so a failure is only logged.
    pub fn load() -> Self {
        let Some(folder) = find_folder() else {
            return Self::default();
        };
        Self::read(&folder).unwrap_or_else(|error| {
            let error = format!("{error:#}");
            log::warn!(folder:% = folder.display(), error:%; "cannot read the manual, so it is not served");
            Self::default()
        })
    }

    pub fn is_installed(&self) -> bool {
        !self.files.is_empty()
    }

    /// Where a browser finds the manual, if it is installed and the settings say so.
    pub fn url(&self, config: &Config) -> Option<String> {
        // An alert may be about another controller, so this one's origin is best. Installers list the origins
        // in the order of the members.
        let members = &config.members;
        let origins = &config.console.controllers;
        let position = members
            .iter()
            .position(|member| member.node == config.node)?;
        let origin = origins.get(position * origins.len() / members.len())?;
        self.is_installed().then(|| format!("{origin}/manual/"))
    }

    /// The manual's routes, which need no key.
    pub fn routes(self) -> Router {
        Router::new()
            .route("/manual", get(Redirect::permanent("/manual/")))
            .route("/manual/", get(serve))
            .route("/manual/{*file}", get(serve))
            .with_state(Arc::new(self))
    }

    /// Follows no link inside the folder, which could publish a secret.
    fn read(root: &Path) -> anyhow::Result<Self> {
        ensure!(root.join("index.html").is_file(), "index.html is missing");
        let mut files = HashMap::new();
        let mut size = 0;
        let mut folders = vec![root.to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder)? {
                let path = entry?.path();
                let metadata = path.symlink_metadata()?;
                size += metadata.len();
                ensure!(
                    size <= MAX_MANUAL_FOLDER_BYTES,
                    "it exceeds {} MiB",
                    MAX_MANUAL_FOLDER_BYTES >> 20
                );

                if metadata.is_dir() {
                    folders.push(path);
                } else if metadata.is_file() {
                    let name = path.strip_prefix(root)?.to_string_lossy().into_owned();
                    let content = std::fs::read(&path).with_context(|| format!("read {name}"))?;
                    files.insert(name, Bytes::from(content));
                }
            }
        }
        Ok(Self { files })
    }

    fn respond(&self, uri: &Uri) -> Response {
        let path = uri.path();
        let mut name = path.strip_prefix("/manual/").unwrap_or(path).to_owned();
        if path.ends_with('/') {
            name += "index.html";
        } else if self.files.contains_key(&format!("{name}/index.html")) {
            // A page's relative links work only if its address ends with the slash.
            let query = uri.query().map(|query| format!("?{query}"));
            let address = format!("{path}/{}", query.unwrap_or_default());
            // `Redirect` refuses a query that is not ASCII.
            let headers = [(header::LOCATION, address.into_bytes())];
            return (StatusCode::PERMANENT_REDIRECT, headers).into_response();
        }
        let (status, media_type, content) =
            match (self.files.get(&name), self.files.get("404.html")) {
                (Some(content), _) => (StatusCode::OK, content_type(&name), content.clone()),
                (None, Some(page)) => (
                    StatusCode::NOT_FOUND,
                    content_type("404.html"),
                    page.clone(),
                ),
                (None, None) => (
                    StatusCode::NOT_FOUND,
                    content_type("404.txt"),
                    Bytes::from(MANUAL_MISSING_MESSAGE),
                ),
            };
        let headers = [
            (header::CONTENT_TYPE, media_type),
            (
                header::CONTENT_SECURITY_POLICY,
                MANUAL_CONTENT_SECURITY_POLICY,
            ),
            // To a page in the sandbox, even its own search index has a foreign origin.
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            (header::CACHE_CONTROL, "no-cache"),
        ];
        (status, headers, content).into_response()
    }
}

async fn serve(State(manual): State<Arc<ManualWebsite>>, uri: Uri) -> Response {
    manual.respond(&uri)
}

fn find_folder() -> Option<PathBuf> {
    if let Some(folder) = std::env::var_os("IZAR_MANUAL") {
        return Some(PathBuf::from(folder));
    }
    let program = std::env::current_exe().ok()?;
    let folder = program.parent()?.parent()?.join("share/izar/manual");
    folder.exists().then_some(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("zh-CN")).unwrap();
        for name in ["index.html", "404.html", "icon.svg", "zh-CN/index.html"] {
            std::fs::write(folder.path().join(name), name).unwrap();
        }
        folder
    }

    #[test]
    fn only_the_sites_own_files_are_served_and_all_in_the_sandbox() {
        let folder = site();
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::os::unix::fs::symlink(secret.path(), folder.path().join("link")).unwrap();
        let manual = ManualWebsite::read(folder.path()).unwrap();

        let cases = [
            ("", 200),
            ("zh-CN/", 200),
            ("icon.svg", 200),
            ("link", 404),
            ("zh", 404),
            ("zh-CN/../index.html", 404),
        ];
        for (name, status) in cases {
            let answer = manual.respond(&format!("/manual/{name}").parse::<Uri>().unwrap());
            assert_eq!(answer.status().as_u16(), status, "{name}");
            let policy = answer.headers()[header::CONTENT_SECURITY_POLICY]
                .to_str()
                .unwrap();
            assert!(policy.starts_with("sandbox ") && !policy.contains("allow-same-origin"));
        }
    }

    #[test]
    fn a_folder_without_its_slash_is_redirected() {
        let manual = ManualWebsite::read(site().path()).unwrap();
        for (address, expected) in [
            ("/manual/zh-CN", "/manual/zh-CN/"),
            ("/manual/zh-CN?q=a", "/manual/zh-CN/?q=a"),
            ("/manual/zh-CN?q=模型", "/manual/zh-CN/?q=模型"),
        ] {
            let answer = manual.respond(&Uri::from_static(address));
            assert_eq!(answer.status(), StatusCode::PERMANENT_REDIRECT);
            assert_eq!(answer.headers()[header::LOCATION], expected);
        }
    }

    #[test]
    fn a_folder_that_is_not_the_manual_is_refused() {
        let folder = site();
        let refusal = || {
            ManualWebsite::read(folder.path())
                .err()
                .unwrap()
                .to_string()
        };
        let large = std::fs::File::create(folder.path().join("large")).unwrap();
        large.set_len(MAX_MANUAL_FOLDER_BYTES + 1).unwrap();
        assert_eq!(refusal(), "it exceeds 64 MiB");

        std::fs::remove_file(folder.path().join("index.html")).unwrap();
        assert_eq!(refusal(), "index.html is missing");
    }
}
