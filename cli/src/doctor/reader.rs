//! Checks the sandbox of the process that parses uploaded documents, within the controller's unit or container.

use izar_admin_types::reader::{DocumentReaderStatus, SandboxRestrictions};
use izar_client::admin::AdminClient;

use super::DoctorFinding;

const CHECK_NAME: &str = "reader";

pub async fn run_check(admin: &AdminClient) -> DoctorFinding {
    match admin.get::<DocumentReaderStatus>("/v1/reader").await {
        Ok(status) => evaluate(status),
        Err(error) => DoctorFinding::warning(
            CHECK_NAME,
            format!("{error:#}"),
            "check the controller's limits on processes and memory",
        ),
    }
}

fn evaluate(status: DocumentReaderStatus) -> DoctorFinding {
    const SECCOMP_FIX_HINT: &str =
        "allow the system call seccomp in the controller's unit or container (docs/documents.md)";
    const LANDLOCK_FIX_HINT: &str = "use Linux 5.13 or newer with Landlock enabled, allow its system calls, or remove LibreOffice";
    let SandboxRestrictions { seccomp, landlock } = status.confinement;
    let office = if status.libreoffice {
        "LibreOffice is installed"
    } else {
        "without LibreOffice, .doc, .ppt, .rtf and WPS files are refused"
    };
    match (seccomp, landlock) {
        (true, true) => DoctorFinding::ok(
            CHECK_NAME,
            format!("confined by seccomp and Landlock; {office}"),
        ),
        (true, false) if !status.libreoffice => {
            DoctorFinding::ok(CHECK_NAME, format!("confined by seccomp; {office}"))
        }
        (true, false) if !status.allow_unconfined => DoctorFinding::warning(
            CHECK_NAME,
            "confined by seccomp, but without Landlock, the files that need LibreOffice are refused",
            LANDLOCK_FIX_HINT,
        ),
        (false, _) if !status.allow_unconfined => DoctorFinding::warning(
            CHECK_NAME,
            "without seccomp, documents, images and recordings are refused",
            SECCOMP_FIX_HINT,
        ),
        (true, false) => DoctorFinding::warning(
            CHECK_NAME,
            "confined by seccomp, but without Landlock, LibreOffice can open the controller's keys and data",
            LANDLOCK_FIX_HINT,
        ),
        (false, true) => DoctorFinding::warning(
            CHECK_NAME,
            "without seccomp, it can reach the network and the admin socket",
            SECCOMP_FIX_HINT,
        ),
        (false, false) => DoctorFinding::warning(
            CHECK_NAME,
            "not confined: it can reach the network, and the controller's keys and data",
            SECCOMP_FIX_HINT,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_kernel_is_a_problem_only_for_libreoffice() {
        let needs_fix = |seccomp, libreoffice| {
            let confinement = SandboxRestrictions {
                seccomp,
                landlock: false,
            };
            evaluate(DocumentReaderStatus {
                confinement,
                libreoffice,
                allow_unconfined: false,
            })
            .fix
            .is_some()
        };
        assert!(!needs_fix(true, false) && needs_fix(true, true) && needs_fix(false, false));
    }
}
