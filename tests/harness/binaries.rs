//! Finds the programs under test: beside the test itself, in `target/<profile>`.

use std::path::PathBuf;

/// Returns the path of `izar`, `izar-controller` or `izar-agent`. Panics with instructions if it
/// was not built.
pub fn path(name: &str) -> PathBuf {
    let path = profile_folder().join(name);
    assert!(
        path.exists(),
        "{} is not there: run `cargo build` first, with the same profile",
        path.display()
    );
    path
}

/// Returns `target/<profile>`. `chaos` is in this folder, and tests are in `build/<package>/<hash>/out` below it.
fn profile_folder() -> PathBuf {
    let own = std::env::current_exe().expect("a process knows its own file");
    let folder = own.parent().expect("a file lies in a folder");
    let levels_up = if folder.ends_with("out") { 4 } else { 0 };
    let profile = folder.ancestors().nth(levels_up);
    profile.expect("cargo builds below the profile").to_owned()
}

/// Returns the root of the repository.
pub fn repository() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("tests lie in the repository")
        .to_owned()
}
