//! Stored files are damaged. Izar mends each, or refuses with its name; it never serves wrong data.
//!
//! `IZAR_SEED` chooses other places for the damage.

mod backups;
mod scrub;
mod start;
mod texts;
mod weights;

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use izar_tests::nodes::Site;
use izar_tests::waiting::until_true;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

/// What can happen to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Harm {
    Flip,
    Cut,
    Zeros,
    Remove,
}

impl Harm {
    const ALL: [Self; 4] = [Self::Flip, Self::Cut, Self::Zeros, Self::Remove];

    fn apply(self, path: &Path, random: &mut StdRng) {
        let bytes = std::fs::read(path).unwrap();
        // Zeros are mostly unused space.
        let used: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let at = used[random.random_range(0..used.len())];
        eprintln!("{self:?} at byte {at} of {}", path.display());
        // In place, because a daemon may be using the file.
        let file = std::fs::File::options().write(true).open(path).unwrap();
        let done = match self {
            Self::Flip => file.write_all_at(&[!bytes[at]], at as u64),
            Self::Cut => file.set_len(at as u64),
            Self::Zeros => file.write_all_at(&vec![0; 512.min(bytes.len() - at)], at as u64),
            Self::Remove => std::fs::remove_file(path),
        };
        done.unwrap();
    }
}

fn seeded() -> StdRng {
    let seed = std::env::var("IZAR_SEED").map_or(1, |seed| seed.parse().unwrap());
    eprintln!("IZAR_SEED={seed}");
    StdRng::seed_from_u64(seed)
}

/// The files of a folder whose names have this ending.
fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths.filter(|path| text(path).ends_with(ending)).collect()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Responses that a site has stored.
struct Stored {
    key: String,
    /// The path and the body of each.
    responses: Vec<(String, String)>,
}

impl Stored {
    /// Starts the site, and stores three responses through its first controller.
    fn on(site: &mut Site) -> Self {
        site.start_controllers();
        site.start_agent("a1");
        site.admin(1).deploy_echo("echo", 1, 0, 1);
        site.admin(1).wait_ready("echo", 1);
        let key = site.admin(1).create_key(&[]).unwrap();
        let client = site.client(1, Some(&key));
        let store = |input| {
            let body =
                json!({"model": "echo", "input": input, "store": true, "max_output_tokens": 16});
            let answer = client.post("/v1/responses", &body).unwrap();
            assert_eq!(answer.status, 200, "{}", answer.text());
            let path = format!("/v1/responses/{}", answer.json()["id"].as_str().unwrap());
            let body = client.get(&path).unwrap().text();
            (path, body)
        };
        let responses = ["one", "two", "three"].map(store).into();
        site.stop("a1");
        Self { key, responses }
    }

    /// Waits until the first controller returns all of them. Until then it may only answer 503.
    fn wait_readable(&self, site: &Site) {
        let client = site.client(1, Some(&self.key));
        for (path, body) in &self.responses {
            until_true("a stored response", || {
                let answer = client.get(path).unwrap();
                assert!(
                    answer.status == 503 || answer.text() == *body,
                    "{}",
                    answer.text()
                );
                answer.status == 200
            });
        }
    }
}
