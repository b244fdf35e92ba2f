//! Checks what the process that reads uploads can reach, within the controller's unit or container.

use izar_admin_types::reader::{Confinement, Status};
use izar_client::admin::Admin;

use super::Finding;

const CHECK: &str = "reader";

pub async fn examine(admin: &Admin) -> Finding {
    match admin.get::<Status>("/v1/reader").await {
        Ok(status) => judge(status),
        Err(error) => Finding::warning(
            CHECK,
            format!("{error:#}"),
            "upgrade the controller if it is older; otherwise check its limits on processes and memory",
        ),
    }
}

fn judge(status: Status) -> Finding {
    const SECCOMP: &str =
        "allow the system call seccomp in the controller's unit or container (docs/documents.md)";
    const LANDLOCK: &str = "use Linux 5.13 or newer with Landlock enabled, allow its system calls, or remove LibreOffice";
    let Confinement { seccomp, landlock } = status.confinement;
    let office = match status.libreoffice {
        true => "LibreOffice is installed",
        false => "without LibreOffice, .doc, .ppt, .rtf and WPS files are refused",
    };
    match (seccomp, landlock) {
        (true, true) => Finding::ok(CHECK, format!("confined by seccomp and Landlock; {office}")),
        (true, false) if !status.libreoffice => {
            Finding::ok(CHECK, format!("confined by seccomp; {office}"))
        }
        (true, false) => Finding::warning(
            CHECK,
            "confined by seccomp, but without Landlock, LibreOffice can open the controller's keys and data",
            LANDLOCK,
        ),
        (false, true) => Finding::warning(
            CHECK,
            "without seccomp, it can reach the network and the admin socket",
            SECCOMP,
        ),
        (false, false) => Finding::warning(
            CHECK,
            "not confined: it can reach the network, and the controller's keys and data",
            SECCOMP,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_kernel_is_a_problem_only_for_libreoffice() {
        let needs_fix = |seccomp, libreoffice| {
            let confinement = Confinement {
                seccomp,
                landlock: false,
            };
            judge(Status {
                confinement,
                libreoffice,
            })
            .fix
            .is_some()
        };
        assert!(!needs_fix(true, false) && needs_fix(true, true) && needs_fix(false, false));
    }
}
