//! What `izar top` shows, and what each key does. Pure.

use izar_admin_types::Standing;
use izar_admin_types::overview::Overview;
use izar_common::id::{NodeId, TurnId};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::tables::{Sheet, Tab, Target};

/// How long running answers may take to finish in a drain, as in `izar agents drain`.
const DRAIN: Standing = Standing::Draining { within_ms: 30_000 };
/// The rows that Page Up and Page Down move.
const PAGE: isize = 10;

pub struct Screen {
    pub overview: Overview,
    /// Why the overview is out of date.
    pub error: Option<String>,
    pub tab: Tab,
    pub sheet: Sheet,
    pub selected: usize,
    pub find: String,
    pub mode: Mode,
}

pub enum Mode {
    Browsing,
    /// Keys change the text to find.
    Finding,
    /// A question, and what a yes does.
    Confirming(String, Call),
    /// A text, and how far it is scrolled.
    Reading(String, u16),
}

pub enum Action {
    Quit,
    Refresh,
    Call(Call),
}

pub enum Call {
    Explain(TurnId),
    SetStanding(NodeId, Option<Standing>),
}

impl Screen {
    pub fn new(overview: Overview) -> Self {
        Self {
            sheet: Tab::Agents.sheet(&overview),
            overview,
            error: None,
            tab: Tab::Agents,
            selected: 0,
            find: String::new(),
            mode: Mode::Browsing,
        }
    }

    /// Shows new data. The selection stays on the same thing, even if its row moves.
    pub fn update(&mut self, overview: anyhow::Result<Overview>) {
        self.error = overview.as_ref().err().map(|error| format!("{error:#}"));
        let Ok(overview) = overview else { return };
        let name = self
            .sheet
            .rows
            .get(self.selected)
            .map(|row| row.cells[0].clone());
        self.sheet = self.tab.sheet(&overview);
        self.overview = overview;
        let is_selected = |i: &usize| Some(&self.sheet.rows[*i].cells[0]) == name.as_ref();
        let candidates = (0..self.sheet.rows.len()).filter(is_selected);
        let nearest = candidates.min_by_key(|i| i.abs_diff(self.selected));
        self.selected = nearest.unwrap_or(self.selected);
        self.step(0);
    }

    pub fn press(&mut self, key: KeyEvent) -> Option<Action> {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return (key.code == KeyCode::Char('c')).then_some(Action::Quit);
        }
        match (std::mem::replace(&mut self.mode, Mode::Browsing), key.code) {
            (Mode::Browsing, code) => return self.browse(code),
            (Mode::Confirming(_, call), KeyCode::Char('y')) => return Some(Action::Call(call)),
            (Mode::Finding, code) => return self.edit(code),
            (Mode::Reading(text, top), KeyCode::Down) => {
                self.mode = Mode::Reading(text, top.saturating_add(1))
            }
            (Mode::Reading(text, top), KeyCode::Up) => {
                self.mode = Mode::Reading(text, top.saturating_sub(1))
            }
            (Mode::Confirming(..) | Mode::Reading(..), _) => {}
        }
        None
    }

    pub fn target(&self) -> Option<&Target> {
        self.sheet.rows.get(self.selected)?.target.as_ref()
    }

    fn browse(&mut self, code: KeyCode) -> Option<Action> {
        let (at, tabs) = (self.tab as usize, Tab::ALL.len());
        match (code, self.target().cloned()) {
            (KeyCode::Char('q'), _) => return Some(Action::Quit),
            (KeyCode::Esc, _) => return self.edit(code),
            (KeyCode::Char('/'), _) => self.mode = Mode::Finding,
            (KeyCode::Down | KeyCode::Char('j'), _) => self.step(1),
            (KeyCode::Up | KeyCode::Char('k'), _) => self.step(-1),
            (KeyCode::PageDown, _) => self.step(PAGE),
            (KeyCode::PageUp, _) => self.step(-PAGE),
            (KeyCode::Tab | KeyCode::Right, _) => self.open((at + 1) % tabs),
            (KeyCode::BackTab | KeyCode::Left, _) => self.open((at + tabs - 1) % tabs),
            (KeyCode::Char(digit @ '1'..='9'), _) => self.open(digit as usize - '1' as usize),
            (KeyCode::Enter | KeyCode::Char('e'), Some(Target::Request(turn))) => {
                return Some(Action::Call(Call::Explain(turn)));
            }
            (KeyCode::Enter, _) => {
                self.mode = Mode::Reading(self.sheet.describe(self.selected)?, 0);
            }
            (KeyCode::Char(letter), Some(Target::Agent(agent))) => {
                let (verb, standing) = match letter {
                    'c' => ("Cordon", Some(Standing::Cordoned)),
                    'd' => ("Drain", Some(DRAIN)),
                    'u' => ("Uncordon", None),
                    _ => return None,
                };
                let question = format!("{verb} agent {agent}?");
                self.mode = Mode::Confirming(question, Call::SetStanding(agent, standing));
            }
            _ => {}
        }
        None
    }

    fn edit(&mut self, code: KeyCode) -> Option<Action> {
        match code {
            KeyCode::Char(letter) => self.find.push(letter),
            KeyCode::Backspace => drop(self.find.pop()),
            KeyCode::Esc => self.find.clear(),
            _ => {}
        }
        if !matches!(code, KeyCode::Enter | KeyCode::Esc) {
            self.mode = Mode::Finding;
        }
        Some(Action::Refresh)
    }

    fn open(&mut self, index: usize) {
        if let Some(tab) = Tab::ALL.get(index) {
            (self.tab, self.selected) = (*tab, 0);
            self.sheet = tab.sheet(&self.overview);
        }
    }

    fn step(&mut self, rows: isize) {
        let last = self.sheet.rows.len().saturating_sub(1);
        self.selected = self.selected.saturating_add_signed(rows).min(last);
    }
}
