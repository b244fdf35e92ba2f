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
use izar_admin_types::Explained;
use izar_admin_types::overview::Overview;
use izar_client::admin::{Admin, escape};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::{Common, listings, show};
use screen::{Action, Mode, Screen};

/// The pause between two updates.
const REFRESH: Duration = Duration::from_secs(1);
/// After this time without an update, the screen says that it is out of date.
const PATIENCE: Duration = Duration::from_secs(3);
/// The rows of each table.
const ROWS: usize = 200;
/// Keys that wait to be handled. The terminal buffers further ones.
const KEYS: usize = 64;

pub async fn run(common: &Common) -> anyhow::Result<()> {
    let admin = common.admin();
    let overview = admin.get(&path("")).await?;
    if common.json {
        return show::print(true, &overview, |_| String::new());
    }
    ensure!(
        std::io::stdout().is_terminal(),
        "izar top needs a terminal; in scripts, use izar --json top"
    );
    let mut terminal = ratatui::try_init().context("set up the terminal")?;
    let result = watch(&mut terminal, &admin, Screen::new(overview)).await;
    ratatui::restore();
    result
}

async fn watch(
    terminal: &mut DefaultTerminal,
    admin: &Admin,
    mut screen: Screen,
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut events = events();
    let mut update = fetch(admin, "", REFRESH);
    let mut action = Fuse::<LocalBoxFuture<'_, _>>::terminated();
    loop {
        terminal.draw(|frame| draw::draw(frame, &screen))?;
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            overview = &mut update => {
                screen.update(overview);
                update = fetch(admin, &screen.find, REFRESH);
            }
            text = &mut action => {
                // Otherwise the mode stays: the operator may be typing a search by now.
                if let Some(text) = text {
                    screen.mode = Mode::Reading(text, 0);
                }
            }
            event = events.recv() => {
                let Some(event) = event else { return Ok(()) };
                match event.as_key_press_event().and_then(|key| screen.press(key)) {
                    None => {}
                    Some(Action::Quit) => return Ok(()),
                    Some(Action::Refresh) => update = fetch(admin, &screen.find, Duration::ZERO),
                    Some(Action::Call(call)) => action = perform(admin, call).boxed_local().fuse(),
                }
            }
        }
    }
}

/// Reads the terminal on its own thread, which ends with the program.
fn events() -> mpsc::Receiver<Event> {
    let (sender, events) = mpsc::channel(KEYS);
    std::thread::spawn(move || {
        while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {}
    });
    events
}

fn path(find: &str) -> String {
    format!("/v1/overview?rows={ROWS}&find={}", escape(find))
}

fn fetch<'a>(
    admin: &'a Admin,
    find: &str,
    after: Duration,
) -> LocalBoxFuture<'a, anyhow::Result<Overview>> {
    let path = path(find);
    Box::pin(async move {
        tokio::time::sleep(after).await;
        let answer = tokio::time::timeout(PATIENCE, admin.get(&path)).await;
        answer.ok().context("the controller is not responding")?
    })
}

/// Makes a call, and returns the text to show, if there is any.
async fn perform(admin: &Admin, call: screen::Call) -> Option<String> {
    let done = match call {
        screen::Call::Explain(turn) => {
            let explained = admin
                .get::<Explained>(&format!("/v1/requests/{turn}"))
                .await;
            explained.map(|explained| Some(listings::human_story(&explained)))
        }
        screen::Call::SetStanding(agent, standing) => {
            let done = listings::set_standing(agent.as_str(), standing, admin).await;
            done.map(|_| None)
        }
    };
    done.unwrap_or_else(|error| Some(format!("That failed: {error:#}")))
}
