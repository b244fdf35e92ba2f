//! The options of every command, and which controller they choose.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Args, Command, ValueHint};
use izar_client::admin::{self, Admin};
use izar_config::system_ca;

use izar_dev::running;

const HEADING: &str = "Global options";

/// Options of every command.
#[derive(Debug, Clone, Default, Args)]
pub struct Common {
    /// Print JSON instead of a table
    #[arg(long, global = true, help_heading = HEADING)]
    pub json: bool,
    /// Show this controller's own data, which may be out of date but needs no quorum
    #[arg(long, global = true, help_heading = HEADING)]
    stale: bool,
    /// Admin socket of the controller [default: $IZAR_SOCKET, else /run/izar/admin.sock, else the
    /// socket of `izar dev`]
    #[arg(long, global = true, help_heading = HEADING, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Use the controller at this address instead of a socket, such as izar.example.org:8443
    /// [default: $IZAR_ADDRESS]
    #[arg(long, global = true, help_heading = HEADING, value_name = "URL")]
    pub address: Option<String>,
    #[arg(skip)]
    pub key: Option<String>,
    #[arg(skip)]
    pub ca: Option<PathBuf>,
}

impl Common {
    /// Adds `--key` and `--ca`. They cannot be global to clap, because some commands have their own:
    /// `audit search --key` must never take the secret for its filter.
    pub fn add_credentials(command: Command) -> Command {
        let key = Arg::new("admin_key")
            .long("key")
            .value_name("KEY")
            .help("API key with roles, or OIDC token, for --address [default: $IZAR_KEY]");
        let ca = Arg::new("admin_ca")
            .long("ca")
            .value_name("FILE")
            .value_hint(ValueHint::FilePath)
            .help("CA certificate for --address [default: $IZAR_CA, else the system's]");
        [key, ca].into_iter().fold(command, |command, arg| {
            add_where_free(command, &arg.help_heading(HEADING).display_order(100))
        })
    }

    /// Reads what [`Self::add_credentials`] has added.
    pub fn read_credentials(&mut self, matches: &ArgMatches) {
        let last = |id| {
            let levels = std::iter::successors(Some(matches), |level| Some(level.subcommand()?.1));
            levels
                .filter_map(|level| level.try_get_one::<String>(id).ok()?)
                .last()
        };
        self.key = last("admin_key").cloned();
        self.ca = last("admin_ca").map(PathBuf::from);
    }

    /// Adds `--stale` to the path of a listing, if it was given.
    pub fn listing(&self, path: &str) -> String {
        let separator = if path.contains('?') { '&' } else { '?' };
        if self.stale {
            format!("{path}{separator}stale=true")
        } else {
            path.to_owned()
        }
    }

    /// A client of the chosen controller.
    pub fn admin(&self) -> Admin {
        let service = Path::new(admin::DEFAULT_SOCKET);
        // Without the service, the user means the cluster of `izar dev`.
        let dev = (!service.exists()).then(running::socket).flatten();
        self.admin_of(dev.as_deref().unwrap_or(service))
    }

    /// Like `admin`, with another default socket, for example from a configuration file.
    pub fn admin_of(&self, default: &Path) -> Admin {
        let address = self.url();
        // Whoever names a key must not act with the roles of their Unix user instead.
        if address.is_some() || self.key.is_some() {
            let ca = self
                .ca
                .clone()
                .or_else(|| variable("IZAR_CA").map(PathBuf::from));
            let key = self.key.clone().or_else(|| variable("IZAR_KEY"));
            return Admin::remote(address, key, ca.unwrap_or_else(system_ca));
        }
        let socket = self
            .socket
            .clone()
            .or_else(|| std::env::var_os("IZAR_SOCKET").map(PathBuf::from));
        Admin::new(socket.unwrap_or_else(|| default.to_owned()))
    }

    /// The URL of the controller, unless a socket is used.
    pub fn url(&self) -> Option<String> {
        let address = self.address.clone().or_else(|| variable("IZAR_ADDRESS"))?;
        let scheme = if address.contains("://") {
            ""
        } else {
            "https://"
        };
        self.socket.is_none().then(|| format!("{scheme}{address}"))
    }
}

/// An environment variable, unless it is empty.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn add_where_free(command: Command, arg: &Arg) -> Command {
    if command
        .get_arguments()
        .any(|own| own.get_long() == arg.get_long())
    {
        return command;
    }
    command
        .arg(arg)
        .mut_subcommands(|inner| add_where_free(inner, arg))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_are_stale_only_on_request() {
        let common = |stale| Common {
            stale,
            ..Common::default()
        };
        assert_eq!(common(false).listing("/v1/keys"), "/v1/keys");
        assert_eq!(common(true).listing("/v1/keys"), "/v1/keys?stale=true");
        assert_eq!(
            common(true).listing("/v1/turns?limit=5"),
            "/v1/turns?limit=5&stale=true"
        );
    }
}
