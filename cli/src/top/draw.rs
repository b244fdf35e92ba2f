//! Draws `izar top`: the site's state, four plots, a table, and the keys that apply.

use izar_admin_types::overview::{DashboardOverview, TrafficPoint};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Paragraph, Row, Sparkline, Table, TableState, Tabs, Wrap};

use super::screen::{TopInputMode, TopScreenState};
use super::tables::{TopRowTarget, TopTab};
use crate::show;

/// In a terminal with fewer lines, the plots are left out.
const MIN_LINES_FOR_PLOTS: u16 = 20;
/// The space between two columns.
const COLUMN_SPACING: u16 = 2;

type PlotValueGetter = fn(&TrafficPoint) -> Option<f32>;

const TRAFFIC_PLOTS: [(&str, PlotValueGetter); 4] = [
    ("requests/s", |point| Some(point.requests)),
    ("tokens/s", |point| Some(point.tokens)),
    ("TTFT p95 ms", |point| point.p95_ms),
    ("queued", |point| Some(point.queued as f32)),
];

pub fn draw(frame: &mut Frame<'_>, screen: &TopScreenState) {
    let header = header_lines(screen);
    let plots_height = if frame.area().height < MIN_LINES_FOR_PLOTS {
        0
    } else {
        5
    };
    let [top, middle, tabs, body, bottom] = frame.area().layout(&Layout::vertical([
        Constraint::Length(header.len() as u16),
        Constraint::Length(plots_height),
        Constraint::Length(1),
        Constraint::Fill(1),
        Constraint::Length(1),
    ]));
    frame.render_widget(Paragraph::new(header), top);
    draw_plots(frame, middle, &screen.overview);

    let titles = (1..)
        .zip(TopTab::ALL)
        .map(|(key, tab)| format!("{key} {}", tab.title()));
    frame.render_widget(
        Tabs::new(titles).divider("").select(screen.tab as usize),
        tabs,
    );
    match &screen.mode {
        TopInputMode::Reading(text, top) => {
            let text = Paragraph::new(text.as_str()).wrap(Wrap { trim: false });
            frame.render_widget(text.scroll((*top, 0)).block(Block::bordered()), body);
        }
        _ => draw_table(frame, body, screen),
    }
    frame.render_widget(key_help_line(screen), bottom);
}

fn header_lines(screen: &TopScreenState) -> Vec<Line<'static>> {
    let overview = &screen.overview;
    let status_span = |text: String, is_fine: bool| {
        if is_fine {
            Span::raw(text + "   ")
        } else {
            Span::raw(text + "   ").red().bold()
        }
    };
    let mut first_line = vec![format!("{}/{}   ", overview.cluster, overview.site).bold()];
    first_line.extend(overview.controllers.iter().map(|controller| {
        status_span(
            format!("{} {}", controller.node, controller.state),
            controller.state != "unreachable",
        )
    }));
    first_line.extend(
        overview
            .leader
            .is_none()
            .then(|| status_span("no leader".into(), false)),
    );
    first_line.extend(overview.partner.iter().map(|partner| {
        let state = if partner.connected {
            "connected"
        } else {
            "unreachable"
        };
        status_span(format!("site {} {state}", partner.site), partner.connected)
    }));

    let count =
        |name, [fine, all]: [usize; 2]| status_span(format!("{name} {fine}/{all}"), fine >= all);
    let errors = overview.current.as_ref().map_or(0.0, |now| now.errors);
    let second_line = vec![
        count("agents", overview.counts.agents),
        count("workers", overview.counts.workers),
        count("GPUs", overview.counts.gpus),
        status_span(format!("errors/s {errors}"), errors == 0.0),
        status_span(format!("alerts {}", overview.firing), overview.firing == 0),
    ];

    let stale = screen
        .error
        .iter()
        .map(|error| format!("Out of date; retrying: {error}"));
    let problems = stale.chain(overview.problems.first().cloned());
    let mut lines = vec![Line::from(first_line), Line::from(second_line)];
    lines.extend(problems.map(|problem| Line::from(problem).red()));
    lines
}

fn draw_plots(frame: &mut Frame<'_>, area: Rect, overview: &DashboardOverview) {
    let areas: [Rect; 4] = area.layout(&Layout::horizontal([Constraint::Fill(1); 4]));
    for ((name, value_of), area) in TRAFFIC_PLOTS.into_iter().zip(areas) {
        let now = overview.current.as_ref().and_then(value_of);
        let block = Block::bordered().title(format!("{name} {}", show::or_dash(now)));
        let hidden_points = overview
            .points
            .len()
            .saturating_sub(block.inner(area).width.into());
        // A sparkline's bars are integers, and the values have one decimal.
        let bar = |point| (value_of(point).unwrap_or(0.0) * 10.0) as u64;
        let bars: Vec<u64> = overview.points[hidden_points..].iter().map(bar).collect();
        let plot = Sparkline::default().data(bars).cyan();
        frame.render_widget(plot.block(block), area);
    }
}

fn draw_table(frame: &mut Frame<'_>, area: Rect, screen: &TopScreenState) {
    let content = &screen.table;
    // Columns keep their width, and those on the right are cut off. Enter shows a row in full.
    let mut remaining_width = usize::from(area.width.saturating_sub(2));
    let widths = content.headers.iter().enumerate().map_while(|(i, header)| {
        let cells = content.rows.iter().map(|row| row.cells[i].as_str());
        let widest = cells.chain([*header]).map(show::width).max();
        let width = widest?.min(remaining_width);
        remaining_width = remaining_width.saturating_sub(width + usize::from(COLUMN_SPACING));
        (width > 0).then_some(Constraint::Length(width as u16))
    });
    let rows = content.rows.iter().map(|row| {
        let cells = Row::new(row.cells.iter().map(String::as_str));
        if row.needs_attention {
            cells.yellow()
        } else {
            cells
        }
    });
    let table = Table::new(rows, widths)
        .header(Row::new(content.headers.iter().copied()).bold())
        .column_spacing(COLUMN_SPACING)
        .row_highlight_style(Style::new().reversed())
        .block(Block::bordered().title_bottom(format!(
            "{} of {}",
            content.rows.len(),
            content.total
        )));
    let mut state = TableState::new().with_selected(screen.selected_row);
    frame.render_stateful_widget(table, area, &mut state);
}

fn key_help_line(screen: &TopScreenState) -> Line<'static> {
    let row_keys = match screen.selected_target() {
        Some(TopRowTarget::Agent(_)) => "c cordon  d drain  u uncordon  Enter details",
        Some(TopRowTarget::Request(_)) => "e explain",
        None => "Enter details",
    };
    match (&screen.mode, screen.search.as_str()) {
        (TopInputMode::Confirming(question, _), _) => {
            Line::from(format!("{question} y/n")).yellow().bold()
        }
        (TopInputMode::Searching, search) => {
            format!("find: {search}_   Enter keep  Esc clear").into()
        }
        (TopInputMode::Reading(..), _) => "↑↓ scroll  Esc back".into(),
        (TopInputMode::Browsing, "") => format!("q quit  ←→ tab  / find  {row_keys}").into(),
        (TopInputMode::Browsing, search) => {
            format!("q quit  Esc clear “{search}”  {row_keys}").into()
        }
    }
}
