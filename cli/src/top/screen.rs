//! What `izar top` shows, and what each key does. Pure.

use izar_admin_types::Standing;
use izar_admin_types::overview::DashboardOverview;
use izar_common::id::{NodeId, TurnId};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::tables::{TopRowTarget, TopTab, TopTable};

/// The rows that Page Up and Page Down move.
const PAGE_SCROLL_ROWS: isize = 10;

pub struct TopScreenState {
    pub overview: DashboardOverview,
    /// Why the overview is out of date.
    pub error: Option<String>,
    pub tab: TopTab,
    pub table: TopTable,
    pub selected_row: usize,
    pub search: String,
    pub mode: TopInputMode,
}

pub enum TopInputMode {
    Browsing,
    /// Keys edit the search text.
    Searching,
    /// A question, and what a yes does.
    Confirming(String, TopAdminCall),
    /// A text, and how far it is scrolled.
    Reading(String, u16),
}

pub enum TopKeyAction {
    Quit,
    Refresh,
    Call(TopAdminCall),
}

pub enum TopAdminCall {
    Explain(TurnId),
    SetStanding(NodeId, Option<Standing>),
}

impl TopScreenState {
    pub fn new(overview: DashboardOverview) -> Self {
        Self {
            table: TopTab::Agents.table(&overview),
            overview,
            error: None,
            tab: TopTab::Agents,
            selected_row: 0,
            search: String::new(),
            mode: TopInputMode::Browsing,
        }
    }

    /// Shows new data. The selection stays on the same thing, even if its row moves.
    pub fn update(&mut self, overview: anyhow::Result<DashboardOverview>) {
        self.error = overview.as_ref().err().map(|error| format!("{error:#}"));
        let Ok(overview) = overview else { return };
        let name = self
            .table
            .rows
            .get(self.selected_row)
            .map(|row| row.cells[0].clone());
        self.table = self.tab.table(&overview);
        self.overview = overview;
        let is_selected = |i: &usize| Some(&self.table.rows[*i].cells[0]) == name.as_ref();
        let candidates = (0..self.table.rows.len()).filter(is_selected);
        let nearest = candidates.min_by_key(|i| i.abs_diff(self.selected_row));
        self.selected_row = nearest.unwrap_or(self.selected_row);
        self.move_selection(0);
    }

    pub fn handle_key(&mut self, key: KeyEvent) -> Option<TopKeyAction> {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return (key.code == KeyCode::Char('c')).then_some(TopKeyAction::Quit);
        }
        match (
            std::mem::replace(&mut self.mode, TopInputMode::Browsing),
            key.code,
        ) {
            (TopInputMode::Browsing, code) => return self.handle_browse_key(code),
            (TopInputMode::Confirming(_, call), KeyCode::Char('y')) => {
                return Some(TopKeyAction::Call(call));
            }
            (TopInputMode::Searching, code) => return self.handle_search_key(code),
            (TopInputMode::Reading(text, top), KeyCode::Down) => {
                self.mode = TopInputMode::Reading(text, top.saturating_add(1))
            }
            (TopInputMode::Reading(text, top), KeyCode::Up) => {
                self.mode = TopInputMode::Reading(text, top.saturating_sub(1))
            }
            (TopInputMode::Confirming(..) | TopInputMode::Reading(..), _) => {}
        }
        None
    }

    pub fn selected_target(&self) -> Option<&TopRowTarget> {
        self.table.rows.get(self.selected_row)?.target.as_ref()
    }

    fn handle_browse_key(&mut self, code: KeyCode) -> Option<TopKeyAction> {
        let tab_index = self.tab as usize;
        let tab_count = TopTab::ALL.len();
        match (code, self.selected_target().cloned()) {
            (KeyCode::Char('q'), _) => return Some(TopKeyAction::Quit),
            (KeyCode::Esc, _) => return self.handle_search_key(code),
            (KeyCode::Char('/'), _) => self.mode = TopInputMode::Searching,
            (KeyCode::Down | KeyCode::Char('j'), _) => self.move_selection(1),
            (KeyCode::Up | KeyCode::Char('k'), _) => self.move_selection(-1),
            (KeyCode::PageDown, _) => self.move_selection(PAGE_SCROLL_ROWS),
            (KeyCode::PageUp, _) => self.move_selection(-PAGE_SCROLL_ROWS),
            (KeyCode::Tab | KeyCode::Right, _) => self.open_tab((tab_index + 1) % tab_count),
            (KeyCode::BackTab | KeyCode::Left, _) => {
                self.open_tab((tab_index + tab_count - 1) % tab_count)
            }
            (KeyCode::Char(digit @ '1'..='9'), _) => self.open_tab(digit as usize - '1' as usize),
            (KeyCode::Enter | KeyCode::Char('e'), Some(TopRowTarget::Request(turn))) => {
                return Some(TopKeyAction::Call(TopAdminCall::Explain(turn)));
            }
            (KeyCode::Enter, _) => {
                self.mode = TopInputMode::Reading(self.table.describe_row(self.selected_row)?, 0);
            }
            (KeyCode::Char(letter), Some(TopRowTarget::Agent(agent))) => {
                let (verb, cordon_state) = match letter {
                    'c' => ("Cordon", Some(Standing::Cordoned)),
                    'd' => ("Drain", Some(Standing::DRAINING_WITHOUT_LIMIT)),
                    'u' => ("Uncordon", None),
                    _ => return None,
                };
                let question = format!("{verb} agent {agent}?");
                self.mode = TopInputMode::Confirming(
                    question,
                    TopAdminCall::SetStanding(agent, cordon_state),
                );
            }
            _ => {}
        }
        None
    }

    fn handle_search_key(&mut self, code: KeyCode) -> Option<TopKeyAction> {
        match code {
            KeyCode::Char(letter) => self.search.push(letter),
            KeyCode::Backspace => drop(self.search.pop()),
            KeyCode::Esc => self.search.clear(),
            _ => {}
        }
        if !matches!(code, KeyCode::Enter | KeyCode::Esc) {
            self.mode = TopInputMode::Searching;
        }
        Some(TopKeyAction::Refresh)
    }

    fn open_tab(&mut self, index: usize) {
        if let Some(tab) = TopTab::ALL.get(index) {
            self.tab = *tab;
            self.selected_row = 0;
            self.table = tab.table(&self.overview);
        }
    }

    fn move_selection(&mut self, rows: isize) {
        let last = self.table.rows.len().saturating_sub(1);
        self.selected_row = self.selected_row.saturating_add_signed(rows).min(last);
    }
}
