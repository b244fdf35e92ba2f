//! Finds turns in the trail, which has them for much longer than the state. Blocks on the disk.

use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use izar_admin_types::{TurnView, Turns};
use izar_common::id::TurnId;
use izar_consensus::store::Reader;
use izar_history::fields::{Closed, Opened};
use izar_state::audit::{Event, Heading, Record};
use izar_state::turns::{OPEN_LIMIT, Turn};

use super::index::Indexes;
use super::search::{self, Query, Start};

/// A search ends after this time, before clients give up, and says how far back it got.
const TIME_LIMIT: Duration = Duration::from_secs(4);

/// What a turn must match.
#[derive(Debug, Clone)]
pub struct Filter {
    pub arrived_ms: Range<u64>,
    pub model: Option<String>,
    pub project: Option<String>,
    pub min_duration_ms: u64,
    /// Running turns have lasted until then.
    pub now_ms: u64,
}

impl Filter {
    pub fn matches(&self, turn: &Turn) -> bool {
        let opened = Opened {
            turn: turn.opening.turn,
            project: turn.opening.project.as_str(),
            model: turn.opening.deployment.as_str(),
            is_provisional: turn.opening.provisional,
        };
        self.selects(&opened, turn.closed.as_ref().map(|(at, _)| at.ms()))
    }

    fn selects(&self, opened: &Opened<'_>, closed_ms: Option<u64>) -> bool {
        let is = |wanted: &Option<String>, name: &str| wanted.as_ref().is_none_or(|it| it == name);
        let arrived_ms = opened.turn.ms();
        let duration_ms = match opened.is_provisional {
            true => 0,
            false => closed_ms.unwrap_or(self.now_ms).saturating_sub(arrived_ms),
        };
        self.arrived_ms.contains(&arrived_ms)
            && is(&self.model, opened.model)
            && is(&self.project, opened.project)
            && duration_ms >= self.min_duration_ms
    }
}

/// Returns the last `limit` closed turns of both sites that match.
pub fn find(
    disk: &Reader,
    indexes: &Indexes,
    filter: &Filter,
    limit: usize,
) -> anyhow::Result<Turns> {
    let query = Query {
        project: filter.project.clone(),
        arrived_ms: Some(filter.arrived_ms.clone()),
        ..Query::default()
    };
    let started = Instant::now();
    let mut found = Turns::default();
    // The search runs backwards, so it meets a turn's last end first, and keeps its time and JSON.
    let mut ends = HashMap::<(String, TurnId), (u64, Vec<u8>)>::new();
    search::candidates(disk, indexes, &query, Start::NEWEST, |_, frame| {
        let json = frame.payload();
        let Some(heading) = Heading::of(json) else {
            return Ok(ControlFlow::Continue(()));
        };
        if matches!(heading.event, "turn_closed" | "turn_corrected")
            && let Some(closed) = Closed::of(json)
            && filter.arrived_ms.contains(&closed.turn.ms())
            && filter
                .project
                .as_ref()
                .is_none_or(|it| it == closed.project)
        {
            let end = ends.entry((heading.site.to_owned(), closed.turn));
            end.or_insert_with(|| (heading.ms, json.to_vec()));
        }
        if heading.event == "turn_opened"
            && let Some(opened) = Opened::of(json)
            && let Some((closed_ms, end)) = ends.remove(&(heading.site.to_owned(), opened.turn))
            && filter.selects(&opened, Some(closed_ms))
        {
            let end = serde_json::from_slice(&end)?;
            found.turns.extend(view(frame.record()?, end));
        }

        if started.elapsed() > TIME_LIMIT || ends.len() > 2 * OPEN_LIMIT {
            found.searched_since_ms = Some(heading.ms);
        }
        Ok(
            match found.turns.len() >= limit || found.searched_since_ms.is_some() {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            },
        )
    })?;
    Ok(found)
}

fn view(first: Record, last: Record) -> Option<TurnView> {
    let (Event::TurnOpened { opening }, Event::TurnClosed(end) | Event::TurnCorrected(end)) =
        (first.what, last.what)
    else {
        return None;
    };
    let turn = Turn {
        opening,
        opened: first.at,
        closed: Some((last.at, end.outcome)),
    };
    Some(TurnView::at(&first.site, &turn))
}
