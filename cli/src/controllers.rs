//! `izar controllers`: lists the controllers of a site, and changes them while it serves.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::{Args, Subcommand};
use izar_admin_types::controllers::{Addresses, ControllerList, ControllerView, Stage};
use izar_client::admin::Admin;
use izar_common::id::NodeId;

use crate::{Common, show};

const ROUTE: &str = "/v1/controllers";
/// How long a removal may take. Each new leader gives the controller 20 s to stop.
const LEAVE_WITHIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the site's controllers, and whether they vote
    List,
    /// Add a controller; it votes once you have started it and it has copied the state
    Add(Place),
    /// Remove a controller; it finishes its requests and stops for good
    Remove {
        /// Name of the controller
        name: NodeId,
    },
    /// Give a controller a new address; then restart it there
    SetAddress(Place),
}

#[derive(Debug, Args)]
pub struct Place {
    /// Name of the controller, as in its certificate
    name: NodeId,
    /// IP address and port at which controllers and agents reach its quic.listen
    #[arg(value_name = "IP:PORT")]
    quic: SocketAddr,
    /// Where the other site reaches it [default: the same IP address, with the port of partner.listen]
    #[arg(long, value_name = "IP:PORT")]
    partner_address: Option<SocketAddr>,
}

impl Place {
    fn addresses(&self) -> Addresses {
        Addresses {
            address: self.quic,
            partner_address: self.partner_address,
        }
    }
}

pub async fn run(command: Command, common: &Common) -> anyhow::Result<()> {
    let admin = common.admin();
    let (list, next_step): (ControllerList, String) = match command {
        Command::List => (admin.get(ROUTE).await?, String::new()),
        Command::Add(place) => {
            let name = &place.name;
            let list = admin
                .post(&format!("{ROUTE}/{name}"), &place.addresses())
                .await?;
            (
                list,
                format!(
                    "Start {name} with an empty data directory, and these controllers as its members.\n"
                ),
            )
        }
        Command::SetAddress(place) => {
            let name = &place.name;
            let list = admin
                .put(&format!("{ROUTE}/{name}/address"), &place.addresses())
                .await?;
            (
                list,
                format!("Restart {name} at its new address, unless it already runs there.\n"),
            )
        }
        Command::Remove { name } => {
            let list = remove(&admin, &name).await?;
            (
                list,
                format!(
                    "Once {name} has stopped, delete its data and secrets: erasures no longer reach it.\n"
                ),
            )
        }
    };
    show::print(common.json, &list, |list| table(list) + &next_step)
}

/// Removes a controller and waits until it has left, unless it is the one that answers.
async fn remove(admin: &Admin, name: &NodeId) -> anyhow::Result<ControllerList> {
    let mut list: ControllerList = admin.delete(&format!("{ROUTE}/{name}")).await?;
    let begun = Instant::now();
    while list.node != *name && list.controllers.iter().any(|one| one.node == *name) {
        ensure!(
            begun.elapsed() < LEAVE_WITHIN,
            "{name} no longer votes, but is still listed; check that izar status shows a leader"
        );
        tokio::time::sleep(POLL).await;
        list = admin.get(ROUTE).await?;
    }
    Ok(list)
}

fn table(list: &ControllerList) -> String {
    let row = |one: &ControllerView| {
        let state = match one.stage {
            Stage::Joining => "joining",
            Stage::Leaving => "leaving",
            Stage::Voting if list.leader.as_ref() == Some(&one.node) => "voting, leader",
            Stage::Voting => "voting",
        };
        vec![
            one.node.to_string(),
            one.id.to_string(),
            one.address.to_string(),
            state.to_owned(),
            if one.connected { "yes" } else { "NO" }.to_owned(),
        ]
    };
    let rows: Vec<_> = list.controllers.iter().map(row).collect();
    show::table(
        &["CONTROLLER", "ID", "ADDRESS", "STATE", "CONNECTED"],
        &rows,
    )
}
