//! Draws `izar top`: the site's state, four plots, a table, and the keys that apply.

use izar_admin_types::overview::{Overview, Point};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Paragraph, Row, Sparkline, Table, TableState, Tabs, Wrap};

use super::screen::{Mode, Screen};
use super::tables::{Tab, Target};
use crate::show;

/// In a terminal with fewer lines, the plots are left out.
const LINES_FOR_PLOTS: u16 = 20;
/// The space between two columns.
const GAP: u16 = 2;

type Figure = fn(&Point) -> Option<f32>;

const PLOTS: [(&str, Figure); 4] = [
    ("requests/s", |point| Some(point.requests)),
    ("tokens/s", |point| Some(point.tokens)),
    ("TTFT p95 ms", |point| point.p95_ms),
    ("queued", |point| Some(point.queued as f32)),
];

pub fn draw(frame: &mut Frame<'_>, screen: &Screen) {
    let head = summary(screen);
    let plots_height = if frame.area().height < LINES_FOR_PLOTS {
        0
    } else {
        5
    };
    let [top, middle, tabs, body, bottom] = frame.area().layout(&Layout::vertical([
        Constraint::Length(head.len() as u16),
        Constraint::Length(plots_height),
        Constraint::Length(1),
        Constraint::Fill(1),
        Constraint::Length(1),
    ]));
    frame.render_widget(Paragraph::new(head), top);
    plots(frame, middle, &screen.overview);

    let titles = (1..)
        .zip(Tab::ALL)
        .map(|(key, tab)| format!("{key} {}", tab.title()));
    frame.render_widget(
        Tabs::new(titles).divider("").select(screen.tab as usize),
        tabs,
    );
    match &screen.mode {
        Mode::Reading(text, top) => {
            let text = Paragraph::new(text.as_str()).wrap(Wrap { trim: false });
            frame.render_widget(text.scroll((*top, 0)).block(Block::bordered()), body);
        }
        _ => table(frame, body, screen),
    }
    frame.render_widget(keys(screen), bottom);
}

fn summary(screen: &Screen) -> Vec<Line<'static>> {
    let site = &screen.overview;
    let mark = |text: String, is_fine: bool| match is_fine {
        true => Span::raw(text + "   "),
        false => Span::raw(text + "   ").red().bold(),
    };
    let mut first = vec![format!("{}/{}   ", site.cluster, site.site).bold()];
    first.extend(site.controllers.iter().map(|one| {
        mark(
            format!("{} {}", one.node, one.state),
            one.state != "unreachable",
        )
    }));
    first.extend(
        site.leader
            .is_none()
            .then(|| mark("no leader".into(), false)),
    );
    first.extend(site.partner.iter().map(|partner| {
        let state = if partner.connected {
            "connected"
        } else {
            "unreachable"
        };
        mark(format!("site {} {state}", partner.site), partner.connected)
    }));

    let count = |name, [fine, all]: [usize; 2]| mark(format!("{name} {fine}/{all}"), fine >= all);
    let errors = site.current.as_ref().map_or(0.0, |now| now.errors);
    let second = vec![
        count("agents", site.counts.agents),
        count("workers", site.counts.workers),
        count("GPUs", site.counts.gpus),
        mark(format!("errors/s {errors}"), errors == 0.0),
        mark(format!("alerts {}", site.firing), site.firing == 0),
    ];

    let stale = screen
        .error
        .iter()
        .map(|error| format!("Out of date; retrying: {error}"));
    let problems = stale.chain(site.problems.first().cloned());
    let mut lines = vec![Line::from(first), Line::from(second)];
    lines.extend(problems.map(|problem| Line::from(problem).red()));
    lines
}

fn plots(frame: &mut Frame<'_>, area: Rect, site: &Overview) {
    let areas: [Rect; 4] = area.layout(&Layout::horizontal([Constraint::Fill(1); 4]));
    for ((name, figure), area) in PLOTS.into_iter().zip(areas) {
        let now = site.current.as_ref().and_then(figure);
        let block = Block::bordered().title(format!("{name} {}", show::or_dash(now)));
        let hidden = site
            .points
            .len()
            .saturating_sub(block.inner(area).width.into());
        // Bars are whole numbers, and figures have one decimal.
        let bar = |point| (figure(point).unwrap_or(0.0) * 10.0) as u64;
        let bars: Vec<u64> = site.points[hidden..].iter().map(bar).collect();
        let plot = Sparkline::default().data(bars).cyan();
        frame.render_widget(plot.block(block), area);
    }
}

fn table(frame: &mut Frame<'_>, area: Rect, screen: &Screen) {
    let sheet = &screen.sheet;
    // Columns keep their width, and those on the right are cut off. Enter shows a row in full.
    let mut room = usize::from(area.width.saturating_sub(2));
    let widths = sheet.headers.iter().enumerate().map_while(|(i, header)| {
        let cells = sheet.rows.iter().map(|row| row.cells[i].as_str());
        let widest = cells.chain([*header]).map(show::width).max();
        let width = widest?.min(room);
        room = room.saturating_sub(width + usize::from(GAP));
        (width > 0).then_some(Constraint::Length(width as u16))
    });
    let rows = sheet.rows.iter().map(|row| {
        let cells = Row::new(row.cells.iter().map(String::as_str));
        if row.needs_attention {
            cells.yellow()
        } else {
            cells
        }
    });
    let table = Table::new(rows, widths)
        .header(Row::new(sheet.headers.iter().copied()).bold())
        .column_spacing(GAP)
        .row_highlight_style(Style::new().reversed())
        .block(Block::bordered().title_bottom(format!("{} of {}", sheet.rows.len(), sheet.total)));
    let mut state = TableState::new().with_selected(screen.selected);
    frame.render_stateful_widget(table, area, &mut state);
}

fn keys(screen: &Screen) -> Line<'static> {
    let of_row = match screen.target() {
        Some(Target::Agent(_)) => "c cordon  d drain  u uncordon  Enter details",
        Some(Target::Request(_)) => "e explain",
        None => "Enter details",
    };
    match (&screen.mode, screen.find.as_str()) {
        (Mode::Confirming(question, _), _) => Line::from(format!("{question} y/n")).yellow().bold(),
        (Mode::Finding, find) => format!("find: {find}_   Enter keep  Esc clear").into(),
        (Mode::Reading(..), _) => "↑↓ scroll  Esc back".into(),
        (Mode::Browsing, "") => format!("q quit  ←→ tab  / find  {of_row}").into(),
        (Mode::Browsing, find) => format!("q quit  Esc clear “{find}”  {of_row}").into(),
    }
}
