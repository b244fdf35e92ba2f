//! The global options of every command, and the admin client for the controller that they select.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use clap::{Arg, ArgMatches, Args, Command, ValueHint};
use izar_client::admin::{self, AdminClient, ControllerUnavailable};
use izar_config::system_ca;
use serde::de::DeserializeOwned;

use izar_dev::discovery;

const GLOBAL_OPTIONS_HEADING: &str = "Global options";

/// Options of every command.
#[derive(Debug, Clone, Default, Args)]
pub struct GlobalArgs {
    /// Print JSON instead of a table
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    pub json: bool,
    /// Show this controller's own data, which may be out of date but needs no quorum
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    stale: bool,
    /// Admin socket of the controller [default: $IZAR_SOCKET, else /run/izar/admin.sock, else the
    /// socket of `izar dev`]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Use the controller at this address instead of a socket, such as izar.example.org:8443
    /// [default: $IZAR_ADDRESS]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, value_name = "URL")]
    pub address: Option<String>,
    #[arg(skip)]
    pub key: Option<String>,
    #[arg(skip)]
    pub ca: Option<PathBuf>,
}

impl GlobalArgs {
    /// Adds `--key` and `--ca`. They cannot be global to clap, because some commands have their own:
    /// `audit search --key` must never take the secret for its filter.
    pub fn add_credential_flags(command: Command) -> Command {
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
            add_arg_unless_defined(
                command,
                &arg.help_heading(GLOBAL_OPTIONS_HEADING).display_order(100),
            )
        })
    }

    /// Reads what [`Self::add_credential_flags`] has added.
    pub fn read_credential_flags(&mut self, matches: &ArgMatches) {
        let last = |id| {
            let levels = std::iter::successors(Some(matches), |level| Some(level.subcommand()?.1));
            levels
                .filter_map(|level| level.try_get_one::<String>(id).ok()?)
                .last()
        };
        self.key = last("admin_key").cloned();
        self.ca = last("admin_ca").map(PathBuf::from);
    }

    /// Reads a listing that takes `--stale`.
    pub async fn get_listing<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let listing = self.admin().get::<T>(&self.listing_path(path)).await;
        listing.map_err(|error| self.suggest_stale(error))
    }

    /// Adds a hint to the error of a call to a [`Self::listing_path`], if `--stale` would help.
    pub fn suggest_stale(&self, error: anyhow::Error) -> anyhow::Error {
        if self.stale || !error.is::<ControllerUnavailable>() {
            return error;
        }
        anyhow!("{error}; --stale shows what this node knows")
    }

    /// Adds `stale=true` to the path of a listing, if `--stale` was given.
    pub fn listing_path(&self, path: &str) -> String {
        let separator = if path.contains('?') { '&' } else { '?' };
        if self.stale {
            format!("{path}{separator}stale=true")
        } else {
            path.to_owned()
        }
    }

    /// A client of the chosen controller.
    pub fn admin(&self) -> AdminClient {
        let service_socket = Path::new(admin::DEFAULT_ADMIN_SOCKET);
        // Without the service, the user means the cluster of `izar dev`.
        let dev_socket = (!service_socket.exists())
            .then(discovery::find_admin_socket)
            .flatten();
        self.admin_with_default_socket(dev_socket.as_deref().unwrap_or(service_socket))
    }

    /// Like `admin`, with another default socket, for example from a configuration file.
    pub fn admin_with_default_socket(&self, default_socket: &Path) -> AdminClient {
        let address = self.url();
        // Whoever names a key must not act with the roles of their Unix user instead.
        if address.is_some() || self.key.is_some() {
            let ca = self
                .ca
                .clone()
                .or_else(|| env_var("IZAR_CA").map(PathBuf::from));
            let key = self.key.clone().or_else(|| env_var("IZAR_KEY"));
            return AdminClient::remote(address, key, ca.unwrap_or_else(system_ca));
        }
        let socket = self.named_socket();
        AdminClient::new(socket.unwrap_or_else(|| default_socket.to_owned()))
    }

    /// The admin socket that the user has chosen.
    pub fn named_socket(&self) -> Option<PathBuf> {
        (self.socket.clone()).or_else(|| std::env::var_os("IZAR_SOCKET").map(PathBuf::from))
    }

    /// The URL of the controller, unless a socket is used.
    pub fn url(&self) -> Option<String> {
        let address = self.address.clone().or_else(|| env_var("IZAR_ADDRESS"))?;
        let scheme = if address.contains("://") {
            ""
        } else {
            "https://"
        };
        self.socket.is_none().then(|| format!("{scheme}{address}"))
    }
}

/// An environment variable, unless it is empty.
pub fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Adds `arg` to a command and its subcommands. Stops at a command that already has a flag of that name.
fn add_arg_unless_defined(command: Command, arg: &Arg) -> Command {
    if command
        .get_arguments()
        .any(|existing| existing.get_long() == arg.get_long())
    {
        return command;
    }
    command
        .arg(arg)
        .mut_subcommands(|subcommand| add_arg_unless_defined(subcommand, arg))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_are_stale_only_on_request() {
        let globals = |stale| GlobalArgs {
            stale,
            ..GlobalArgs::default()
        };
        assert_eq!(globals(false).listing_path("/v1/keys"), "/v1/keys");
        assert_eq!(
            globals(true).listing_path("/v1/keys"),
            "/v1/keys?stale=true"
        );
        assert_eq!(
            globals(true).listing_path("/v1/turns?limit=5"),
            "/v1/turns?limit=5&stale=true"
        );
    }
}
