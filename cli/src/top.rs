//! `izar top`: the site live in a terminal, with keys to cordon, drain and explain.
//!
//! `screen` holds what is shown and reacts to keys, `tables` and `draw` render it, and this file does the
//! I/O. Calls run beside the loop, so the keys work while a controller hangs.

mod draw;
mod screen;
mod tables;

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::FutureExt;
use futures_util::future::{Fuse, LocalBoxFuture};
use izar_admin_types::TurnExplanation;
use izar_admin_types::overview::DashboardOverview;
use izar_client::admin::{AdminClient, percent_encode};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::{GlobalArgs, listings, show};
use screen::{TopInputMode, TopKeyAction, TopScreenState};

/// The pause between two updates.
const SCREEN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// After this time without an update, the screen says that it is out of date.
const OVERVIEW_FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The rows of each table.
const MAX_TABLE_ROWS: usize = 200;
/// Keys that wait to be handled. The terminal buffers further ones.
const MAX_PENDING_KEY_EVENTS: usize = 64;

pub async fn run(globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let overview = admin.get(&overview_path("")).await?;
    if globals.json {
        return show::print(true, &overview, |_| String::new());
    }
    ensure!(
        std::io::stdout().is_terminal(),
        "izar top needs a terminal; in scripts, use izar --json top"
    );
    let mut terminal = ratatui::try_init().context("set up the terminal")?;
    let result = run_event_loop(&mut terminal, &admin, TopScreenState::new(overview)).await;
    ratatui::restore();
    result
}

async fn run_event_loop(
    terminal: &mut DefaultTerminal,
    admin: &AdminClient,
    mut screen: TopScreenState,
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut events = spawn_event_reader();
    let mut pending_update = fetch_overview(admin, "", SCREEN_REFRESH_INTERVAL);
    let mut pending_call = Fuse::<LocalBoxFuture<'_, _>>::terminated();
    loop {
        terminal.draw(|frame| draw::draw(frame, &screen))?;
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            overview = &mut pending_update => {
                screen.update(overview);
                pending_update = fetch_overview(admin, &screen.search, SCREEN_REFRESH_INTERVAL);
            }
            text = &mut pending_call => {
                // Otherwise the mode stays: the operator may be typing a search by now.
                if let Some(text) = text {
                    screen.mode = TopInputMode::Reading(text, 0);
                }
            }
            event = events.recv() => {
                let Some(event) = event else { return Ok(()) };
                match event.as_key_press_event().and_then(|key| screen.handle_key(key)) {
                    None => {}
                    Some(TopKeyAction::Quit) => return Ok(()),
                    Some(TopKeyAction::Refresh) => pending_update = fetch_overview(admin, &screen.search, Duration::ZERO),
                    Some(TopKeyAction::Call(call)) => pending_call = perform_call(admin, call).boxed_local().fuse(),
                }
            }
        }
    }
}

/// Reads the terminal on its own thread, which ends with the program.
fn spawn_event_reader() -> mpsc::Receiver<Event> {
    let (sender, events) = mpsc::channel(MAX_PENDING_KEY_EVENTS);
    std::thread::spawn(move || {
        while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {}
    });
    events
}

fn overview_path(search: &str) -> String {
    format!(
        "/v1/overview?rows={MAX_TABLE_ROWS}&find={}",
        percent_encode(search)
    )
}

fn fetch_overview<'a>(
    admin: &'a AdminClient,
    search: &str,
    delay: Duration,
) -> LocalBoxFuture<'a, anyhow::Result<DashboardOverview>> {
    let path = overview_path(search);
    Box::pin(async move {
        tokio::time::sleep(delay).await;
        let response = tokio::time::timeout(OVERVIEW_FETCH_TIMEOUT, admin.get(&path)).await;
        response.ok().context("the controller is not responding")?
    })
}

/// Calls the admin API, and returns the text to show, if there is any.
async fn perform_call(admin: &AdminClient, call: screen::TopAdminCall) -> Option<String> {
    let result = match call {
        screen::TopAdminCall::Explain(turn) => {
            let explained = admin
                .get::<TurnExplanation>(&format!("/v1/requests/{turn}"))
                .await;
            explained.map(|explained| Some(listings::format_explanation(&explained)))
        }
        screen::TopAdminCall::SetStanding(agent, cordon_state) => {
            let result = listings::set_cordon_state(agent.as_str(), cordon_state, admin).await;
            result.map(|_| None)
        }
    };
    result.unwrap_or_else(|error| Some(format!("That failed: {error:#}")))
}
