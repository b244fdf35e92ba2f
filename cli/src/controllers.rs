//! `izar controllers`: lists the controllers of a site, and changes them while it serves.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::{Args, Subcommand};
use izar_admin_types::controllers::{Addresses, ControllerList, ControllerView, RaftMemberStage};
use izar_client::admin::AdminClient;
use izar_common::id::NodeId;

use crate::consent::{ConsentArgs, Loss};
use crate::names::ResourceKind;
use crate::{GlobalArgs, show};

const CONTROLLERS_API_PATH: &str = "/v1/controllers";
/// How long a removal may take. Each new leader gives the controller 20 s to stop.
const CONTROLLER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
const CONTROLLER_REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub enum ControllersCommand {
    /// List the site's controllers, and whether they vote
    List,
    /// Add a controller; it votes once you have started it and it has copied the state
    Add(ControllerAddressArgs),
    /// Remove a controller; it finishes its requests and stops for good
    Remove {
        /// Name of the controller
        name: NodeId,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Give a controller a new address; then restart it there
    SetAddress(ControllerAddressArgs),
}

#[derive(Debug, Args)]
pub struct ControllerAddressArgs {
    /// Name of the controller, as in its certificate
    name: NodeId,
    /// IP address and port at which controllers and agents reach its quic.listen
    #[arg(value_name = "IP:PORT")]
    quic: SocketAddr,
    /// Where the other site reaches it [default: the same IP address, with the port of partner.listen]
    #[arg(long, value_name = "IP:PORT")]
    partner_address: Option<SocketAddr>,
}

impl ControllerAddressArgs {
    fn addresses(&self) -> Addresses {
        Addresses {
            address: self.quic,
            partner_address: self.partner_address,
        }
    }
}

pub async fn run(command: ControllersCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let (list, next_step): (ControllerList, String) = match command {
        ControllersCommand::List => (admin.get(CONTROLLERS_API_PATH).await?, String::new()),
        ControllersCommand::Add(args) => {
            let name = &args.name;
            let list = admin
                .post(&format!("{CONTROLLERS_API_PATH}/{name}"), &args.addresses())
                .await?;
            (
                list,
                format!(
                    "Start {name} with an empty data directory, and these controllers as its members.\n"
                ),
            )
        }
        ControllersCommand::SetAddress(args) => {
            let name = &args.name;
            let list = admin
                .put(
                    &format!("{CONTROLLERS_API_PATH}/{name}/address"),
                    &args.addresses(),
                )
                .await?;
            (
                list,
                format!("Restart {name} at its new address, unless it already runs there.\n"),
            )
        }
        ControllersCommand::Remove { name, consent } => {
            let controllers = ResourceKind::CONTROLLER.read(&admin).await?;
            if controllers.find(name.as_str()).is_some() {
                let loss = Loss::new(format!("stops controller {name} for good"));
                consent.require(loss, globals.json).await?;
            }
            let list = remove(&admin, &name).await?;
            (
                list,
                format!(
                    "Once {name} has stopped, delete its data and secrets: erasures no longer reach it.\n"
                ),
            )
        }
    };
    show::print(globals.json, &list, |list| {
        format_controllers(list) + &next_step
    })
}

/// Removes a controller and waits until it has left, unless it is the one that serves this request.
async fn remove(admin: &AdminClient, name: &NodeId) -> anyhow::Result<ControllerList> {
    let mut list: ControllerList = admin
        .delete(&format!("{CONTROLLERS_API_PATH}/{name}"))
        .await?;
    let started = Instant::now();
    while list.node != *name
        && list
            .controllers
            .iter()
            .any(|controller| controller.node == *name)
    {
        ensure!(
            started.elapsed() < CONTROLLER_REMOVAL_TIMEOUT,
            "{name} no longer votes, but is still listed; check that izar status shows a leader"
        );
        tokio::time::sleep(CONTROLLER_REMOVAL_POLL_INTERVAL).await;
        list = admin.get(CONTROLLERS_API_PATH).await?;
    }
    Ok(list)
}

fn format_controllers(list: &ControllerList) -> String {
    let row = |controller: &ControllerView| {
        let state = match controller.stage {
            RaftMemberStage::Joining => "joining",
            RaftMemberStage::Leaving => "leaving",
            RaftMemberStage::Voting if list.leader.as_ref() == Some(&controller.node) => {
                "voting, leader"
            }
            RaftMemberStage::Voting => "voting",
        };
        vec![
            controller.node.to_string(),
            controller.id.to_string(),
            controller.address.to_string(),
            state.to_owned(),
            if controller.connected { "yes" } else { "NO" }.to_owned(),
        ]
    };
    let rows: Vec<_> = list.controllers.iter().map(row).collect();
    show::table(
        &["CONTROLLER", "ID", "ADDRESS", "STATE", "CONNECTED"],
        &rows,
    )
}
