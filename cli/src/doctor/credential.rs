//! Checks a systemd credential that a daemon's configuration refers to: whether the unit loads it,
//! whether its file exists, and whether this machine can decrypt it, which only root can try.
//! Without the credential, the daemon does not start.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::DoctorFinding;

/// Where systemd looks for the file of a credential with a relative path (systemd.exec(5),
/// `LoadCredential=`). For an encrypted one, it first searches the same folders with the suffix
/// `.encrypted`.
const CREDENTIAL_STORE_DIRS: [&str; 4] = [
    "/etc/credstore",
    "/run/credstore",
    "/usr/local/lib/credstore",
    "/usr/lib/credstore",
];

/// The result of decrypting a credential, or `None` if that was not possible to try.
type CredentialDecryptResult = Option<Result<(), String>>;

/// Decrypts a credential, which only root can do.
fn try_decrypt(name: &str, file: &Path) -> CredentialDecryptResult {
    if !nix::unistd::geteuid().is_root() {
        return None;
    }
    let mut command = Command::new("systemd-creds");
    // The decrypted content is discarded.
    command
        .arg("decrypt")
        .arg(format!("--name={name}"))
        .arg(file)
        .arg("-")
        .stdin(Stdio::null());
    let output = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .output()
        .ok()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    Some(if output.status.success() {
        Ok(())
    } else {
        Err(errors.trim().to_owned())
    })
}

/// Checks the credential `name` of a unit.
pub fn check_credential(check: &str, unit: &str, name: &str) -> DoctorFinding {
    let systemctl_output = Command::new("systemctl")
        .args(["cat", unit])
        .output()
        .ok()
        .filter(|output| output.status.success());
    let unit_text =
        systemctl_output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    evaluate(
        check,
        unit,
        name,
        unit_text.as_deref(),
        |file| file.metadata().map(drop),
        |file| try_decrypt(name, file),
    )
}

/// The logic of `check_credential`. `unit_text` is `None` if the unit does not exist. `stat` checks that a file exists,
/// and `decrypt` decrypts it.
fn evaluate(
    check: &str,
    unit: &str,
    name: &str,
    unit_text: Option<&str>,
    stat: impl Fn(&Path) -> io::Result<()>,
    decrypt: impl Fn(&Path) -> CredentialDecryptResult,
) -> DoctorFinding {
    let not_checked =
        |why: &str| DoctorFinding::ok(check, format!("credential {name}, not checked: {why}"));
    let Some(unit_text) = unit_text else {
        return not_checked(&format!("this machine has no unit {unit}"));
    };
    let Some(SystemdCredentialSource { file, encrypted }) = find_source(unit_text, name) else {
        if unit_text.contains("SetCredential") || unit_text.contains("ImportCredential") {
            return not_checked("the unit sets or imports credentials");
        }
        let fix =
            format!("add LoadCredentialEncrypted={name}:FILE to the unit (systemctl edit {unit})");
        return DoctorFinding::failure(
            check,
            format!("{unit} does not load the credential {name}"),
            fix,
        );
    };
    let recreate_hint = |path: &Path| {
        let path = path.display();
        if encrypted {
            format!(
                "systemd-creds encrypt --tpm2-pcrs=16 --name={name} KEY {path} (docs/systemd.md)"
            )
        } else {
            format!("run site.yml again, or put the secret at {path} (docs/systemd.md)")
        }
    };
    let encrypted_stores = CREDENTIAL_STORE_DIRS
        .iter()
        .filter(|_| encrypted)
        .map(|store| format!("{store}.encrypted"));
    let stores = encrypted_stores.chain(CREDENTIAL_STORE_DIRS.map(str::to_owned));
    let candidate_paths: Vec<PathBuf> = stores.map(|store| Path::new(&store).join(&file)).collect();
    let mut unreadable = None;
    for path in &candidate_paths {
        match stat(path) {
            Ok(()) => {
                let found = format!("credential {name} is at {}", path.display());
                return match encrypted.then(|| decrypt(path)).flatten() {
                    None => DoctorFinding::ok(check, found),
                    Some(Ok(())) => {
                        DoctorFinding::ok(check, format!("{found}, and can be decrypted"))
                    }
                    Some(Err(why)) => {
                        let found = format!(
                            "{found}, but cannot be decrypted, so {unit} does not start: {why}"
                        );
                        DoctorFinding::failure(check, found, recreate_hint(path))
                    }
                };
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            Err(error) => unreadable = Some(format!("{}: {error}", path.display())),
        }
        if file.is_absolute() {
            break;
        }
    }
    if let Some(why) = unreadable {
        return not_checked(&format!("{why}; run this as root"));
    }
    let found = format!(
        "credential {name} is not at {}, so {unit} does not start",
        candidate_paths[0].display()
    );
    DoctorFinding::failure(check, found, recreate_hint(&candidate_paths[0]))
}

/// Where a unit gets a credential from.
struct SystemdCredentialSource {
    file: PathBuf,
    encrypted: bool,
}

/// Finds the unit's last line about a credential, which overrides earlier ones.
fn find_source(unit_text: &str, name: &str) -> Option<SystemdCredentialSource> {
    let mut loaded = None;
    // Before systemd 247, the unit names a folder of plain files itself.
    let mut in_folder = None;
    for (key, value) in unit_text
        .lines()
        .filter_map(|line| line.trim().split_once('='))
    {
        let encrypted = key == "LoadCredentialEncrypted";
        let source = |file| Some(SystemdCredentialSource { file, encrypted });
        if encrypted || key == "LoadCredential" {
            match value.split_once(':').unwrap_or((value, value)) {
                ("", _) => loaded = None,
                (id, file) if id == name => loaded = source(file.into()),
                _ => {}
            }
        } else if key == "Environment"
            && let Some(folder) = value.strip_prefix("CREDENTIALS_DIRECTORY=")
        {
            in_folder = source(Path::new(folder).join(name));
        }
    }
    in_folder.or(loaded)
}

#[cfg(test)]
mod tests {
    use super::super::DoctorVerdict;
    use super::*;

    const UNIT: &str =
        "[Service]\nLoadCredentialEncrypted=master-key:izar.master-key\nLoadCredential=pepper\n";

    /// The finding if only the files in `there` exist, other paths give the error `elsewhere`, and
    /// decrypting gives `opens`.
    fn finding(
        name: &str,
        unit_text: Option<&str>,
        there: &[&str],
        elsewhere: ErrorKind,
        opens: CredentialDecryptResult,
    ) -> DoctorFinding {
        let look = |path: &Path| {
            if there.iter().any(|file| Path::new(file) == path) {
                Ok(())
            } else {
                Err(elsewhere.into())
            }
        };
        evaluate("c", "u", name, unit_text, look, |_| opens.clone())
    }

    fn check(
        name: &str,
        unit_text: Option<&str>,
        there: &[&str],
        elsewhere: ErrorKind,
    ) -> (DoctorVerdict, String) {
        let finding = finding(name, unit_text, there, elsewhere, None);
        (finding.verdict, finding.found)
    }

    #[test]
    fn an_encrypted_credential_must_be_decryptable_here() {
        let there: &[&str] = &[
            "/etc/credstore.encrypted/izar.master-key",
            "/etc/credstore/pepper",
        ];
        let check = |name, opens| finding(name, Some(UNIT), there, ErrorKind::NotFound, opens);
        let opened = check("master-key", Some(Ok(())));
        assert!(
            opened.verdict == DoctorVerdict::Ok && opened.found.ends_with(", and can be decrypted"),
            "{opened:?}"
        );
        let sealed = check("master-key", Some(Err("Bad message".into())));
        assert!(
            sealed.is_failure() && sealed.found.ends_with("Bad message"),
            "{sealed:?}"
        );
        assert!(
            sealed
                .fix
                .unwrap()
                .contains("--name=master-key KEY /etc/credstore.encrypted/izar.master-key")
        );
        assert_eq!(
            check("pepper", Some(Err("it is plain".into()))).verdict,
            DoctorVerdict::Ok,
            "it is not encrypted"
        );
    }

    #[test]
    fn a_credential_is_searched_where_systemd_searches() {
        let missing = ErrorKind::NotFound;
        let at = |name, file: &str| check(name, Some(UNIT), &[file], missing);
        assert_eq!(
            at("master-key", "/etc/credstore.encrypted/izar.master-key").0,
            DoctorVerdict::Ok
        );
        assert_eq!(
            at("master-key", "/usr/lib/credstore/izar.master-key").0,
            DoctorVerdict::Ok
        );
        let (verdict, found) = at("master-key", "/etc/credstore.encrypted/master-key");
        assert_eq!(verdict, DoctorVerdict::Failure);
        assert!(
            found.contains("/etc/credstore.encrypted/izar.master-key"),
            "{found}"
        );
        assert_eq!(at("pepper", "/etc/credstore/pepper").0, DoctorVerdict::Ok);
        assert_eq!(
            at("pepper", "/etc/credstore.encrypted/pepper").0,
            DoctorVerdict::Failure,
            "the daemon would get the encrypted text"
        );
        let later = format!("{UNIT}# drop-in\nLoadCredentialEncrypted=master-key:/srv/key\n");
        assert_eq!(
            check("master-key", Some(&later), &["/srv/key"], missing).0,
            DoctorVerdict::Ok
        );
        assert_eq!(
            check("master-key", Some(&later), &["/etc/credstore/key"], missing).0,
            DoctorVerdict::Failure
        );
        let (verdict, found) = check("api.key", Some(UNIT), &[], missing);
        assert_eq!(
            (verdict, &*found),
            (
                DoctorVerdict::Failure,
                "u does not load the credential api.key"
            )
        );
    }

    #[test]
    fn the_drop_ins_for_an_older_systemd_replace_the_units_credentials() {
        let missing = ErrorKind::NotFound;
        for line in [
            "LoadCredential=master-key:/srv/master-key",
            "Environment=CREDENTIALS_DIRECTORY=/srv",
        ] {
            let unit = format!("{UNIT}LoadCredential=\n{line}\n");
            let at = |name, file| finding(name, Some(&unit), &[file], missing, None);
            assert_eq!(
                at("master-key", "/srv/master-key").verdict,
                DoctorVerdict::Ok
            );
            assert!(at("pepper", "/etc/credstore/pepper").is_failure());
            let fix = at("master-key", "/elsewhere").fix.unwrap();
            assert!(fix.contains("put the secret at /srv/master-key"), "{fix}");
        }
    }

    #[test]
    fn what_cannot_be_checked_is_not_a_failure() {
        for (unit_text, kind) in [
            (None, ErrorKind::NotFound),
            (Some(UNIT), ErrorKind::PermissionDenied),
            (Some("SetCredential=master-key:x"), ErrorKind::NotFound),
        ] {
            let (verdict, found) = check("master-key", unit_text, &[], kind);
            assert!(
                verdict == DoctorVerdict::Ok && found.contains("not checked"),
                "{found}"
            );
        }
    }
}
