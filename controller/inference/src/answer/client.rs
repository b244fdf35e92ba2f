//! The client's side of a running turn: a client that waits for the whole answer, or one that reads
//! a stream.
//!
//! The head of a streamed answer leaves together with its first text. So a turn that fails earlier
//! still gets the status code of its error.

use std::time::Duration;

use bytes::BytesMut;
use izar_common::chat::{Token, Usage};
use izar_common::id::NumericsId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::cursor::Cursor;
use crate::error::Error;
use crate::generation::Shown;
use crate::outlet::{Closed, Outlet};
use crate::output::{Answer, Choice, Ending, Events};

/// How long the head of a streamed answer waits for the first text. Most failures happen within
/// this time, and no client gives up so early.
const HEAD_AFTER: Duration = Duration::from_secs(3);

/// The longest silence while an answer moves to another worker, so that the client sees that the
/// connection is alive.
pub const PAUSED: Duration = Duration::from_secs(1);

/// A client that waits for an answer.
pub enum Client {
    Whole {
        client: oneshot::Sender<Result<Answer, Error>>,
        choices: Vec<Choice>,
        numerics: Option<NumericsId>,
    },
    Stream(Stream),
}

/// A client that reads the answer while it is computed.
pub struct Stream {
    /// Receives the decision whether the response is a stream or an error; `None` once it is made.
    head: Option<oneshot::Sender<Result<(), Error>>>,
    /// Whether the first event of each choice has been written.
    begun: bool,
    outlet: Outlet,
    events: Box<dyn Events>,
    /// What the client has received. A client that resumed its stream has some events of each
    /// choice already; these are not written again.
    cursor: Cursor,
    /// How many events each choice has had so far, including those that the client had received
    /// before it resumed the stream.
    counts: Vec<u32>,
    /// One bit for each choice that has ended. There are at most eight.
    ended: u8,
    /// When something was last written.
    written: Instant,
    /// The longest silence before a keep-alive.
    silence: Duration,
    /// A choice has lost its worker, and no text has arrived since.
    paused: bool,
}

impl Client {
    pub fn whole(client: oneshot::Sender<Result<Answer, Error>>, choices: u32) -> Self {
        Self::Whole {
            client,
            choices: (0..choices).map(|_| Choice::default()).collect(),
            numerics: None,
        }
    }

    /// `cursor`: where the client is in its stream; events that it has are not written again.
    /// `silence`: the longest silence before a keep-alive.
    pub fn stream(
        head: oneshot::Sender<Result<(), Error>>,
        outlet: Outlet,
        events: Box<dyn Events>,
        cursor: Cursor,
        silence: Duration,
    ) -> Self {
        let begun = cursor.events.iter().any(|events| *events > 0);
        let mut stream = Stream {
            head: Some(head),
            begun,
            outlet,
            events,
            counts: vec![0; cursor.events.len()],
            ended: 0,
            cursor,
            written: Instant::now(),
            silence,
            paused: false,
        };
        if begun {
            let choices = stream.counts.len() as u32;
            stream.recall(|events, out| (0..choices).for_each(|choice| events.begin(choice, out)));
        }
        Self::Stream(stream)
    }

    /// Waits until the client has left. Cancellation-safe.
    pub async fn gone(&mut self) {
        match self {
            Client::Whole { client, .. } => client.closed().await,
            Client::Stream(stream) => drop(stream.outlet.gone().await),
        }
    }

    /// Passes on new text of a choice. In a stream, each piece becomes one event.
    pub fn text(&mut self, choice: u32, shown: &Shown, now: Instant) -> Result<(), Closed> {
        match self {
            Client::Whole { choices, .. } => {
                let choice = &mut choices[choice as usize];
                shown.pieces().for_each(|piece| choice.push(piece));
            }
            Client::Stream(stream) => {
                let new = stream.count(choice, shown.len());
                let known = shown.len() - new;
                if known > 0 {
                    stream.recall(|events, out| {
                        let pieces = shown.pieces().take(known);
                        pieces.for_each(|piece| events.text(choice, None, piece, out));
                    });
                }
                stream.write(new, |events, cursor, out| {
                    for piece in shown.pieces().skip(known) {
                        cursor.events[choice as usize] += 1;
                        events.text(choice, Some(&*cursor), piece, out);
                    }
                })?;
                (stream.written, stream.paused) = (now, false);
                stream.send_head();
            }
        }
        Ok(())
    }

    /// Discards the text of a choice. Returns false if some of it was sent.
    pub fn take_back(&mut self, choice: u32) -> bool {
        match self {
            Client::Whole { choices, .. } => {
                choices[choice as usize] = Choice::default();
                true
            }
            Client::Stream(stream) => stream.cursor.events[choice as usize] == 0,
        }
    }

    /// Passes on the vectors of an answer. Only whole answers have any.
    pub fn vectors(&mut self, choice: u32, vectors: Vec<Vec<f32>>) {
        if let Client::Whole { choices, .. } = self {
            choices[choice as usize].vectors = vectors;
        }
    }

    /// The same for the tokens of a transcript.
    pub fn tokens(&mut self, choice: u32, tokens: &[Token]) {
        if let Client::Whole { choices, .. } = self {
            choices[choice as usize].tokens = tokens.to_vec();
        }
    }

    /// Sets the numerics id of the answer, which becomes part of the event ids.
    pub fn computed_by(&mut self, by: Option<NumericsId>) {
        match self {
            Client::Whole { numerics, .. } => *numerics = by,
            Client::Stream(stream) => stream.cursor.numerics = by,
        }
    }

    /// Notes that the answer pauses because it moves to another worker. Keep-alives then come more
    /// often.
    pub fn pause(&mut self) {
        if let Client::Stream(stream) = self {
            stream.paused = true;
        }
    }

    /// Ends a choice while others are still running.
    pub fn ended(&mut self, choice: u32, ending: Ending) -> Result<(), Closed> {
        match self {
            Client::Whole { choices, .. } => choices[choice as usize].ending = ending,
            Client::Stream(stream) => stream.end_of(choice, &ending, 0, |_, _| ())?,
        }
        Ok(())
    }

    /// Writes a keep-alive if one is due. Returns when the next one will be due.
    pub fn beat(&mut self, now: Instant) -> Option<Instant> {
        let Client::Stream(stream) = self else {
            return None;
        };
        let after = match (&stream.head, stream.paused) {
            (Some(_), _) => HEAD_AFTER,
            (None, paused) => stream.longest_silence(paused),
        };
        if now < stream.written + after {
            return Some(stream.written + after);
        }
        // Errors do not matter here. Whoever writes the next text will notice them.
        match stream.head {
            Some(_) => drop(stream.write(0, |_, _, _| ())),
            None => stream.keep_alive(),
        }
        stream.send_head();
        stream.written = now;
        Some(now + stream.longest_silence(stream.paused))
    }

    /// Ends the last choice, and with it the answer. Returns the outlet if there may be unsent
    /// events.
    pub fn finish(mut self, choice: u32, ending: Ending, usage: Usage) -> Option<Outlet> {
        if let Client::Whole { .. } = self {
            let _ = self.ended(choice, ending.clone());
        }
        match self {
            Client::Whole {
                client,
                choices,
                numerics,
            } => {
                let _ = client.send(Ok(Answer {
                    choices,
                    usage,
                    numerics,
                }));
                None
            }
            Client::Stream(mut stream) => {
                let _ = stream.end_of(choice, &ending, 1, |events, out| events.finish(usage, out));
                stream.end()
            }
        }
    }

    /// Whether the status of the response has been sent.
    pub fn has_status(&self) -> bool {
        matches!(self, Client::Stream(stream) if stream.head.is_none())
    }

    /// Ends the answer with an error: as the status of the response if nothing was sent yet,
    /// otherwise as the last event.
    pub fn fail(self, error: Error) -> Option<Outlet> {
        match self {
            Client::Whole { client, .. } => {
                let _ = client.send(Err(error));
                None
            }
            Client::Stream(mut stream) => match stream.head.take() {
                Some(head) => {
                    let _ = head.send(Err(error));
                    None
                }
                None => {
                    let _ = stream.outlet.event(|out| stream.events.fail(&error, out));
                    stream.end()
                }
            },
        }
    }
}

impl Stream {
    /// Writes `count` events. The first time, the events that begin each choice come before them.
    fn write(
        &mut self,
        count: usize,
        write: impl FnOnce(&mut dyn Events, &mut Cursor, &mut BytesMut),
    ) -> Result<(), Closed> {
        let first = if self.begun { 0 } else { self.counts.len() };
        self.begun = true;
        let (events, cursor) = (self.events.as_mut(), &mut self.cursor);
        self.outlet.events(count + first, |out| {
            (0..first as u32).for_each(|choice| events.begin(choice, out));
            write(events, cursor, out);
        })
    }

    /// Writes events that the client already has, and drops them. So the writer knows the whole
    /// answer.
    fn recall(&mut self, write: impl FnOnce(&mut dyn Events, &mut BytesMut)) {
        write(self.events.as_mut(), &mut BytesMut::new());
    }

    /// Counts the next events of a choice. Returns how many of them the client does not have yet.
    fn count(&mut self, choice: u32, new: usize) -> usize {
        let count = &mut self.counts[choice as usize];
        let received = self.cursor.events[choice as usize];
        *count += new as u32;
        count.saturating_sub(received) as usize
    }

    /// Writes the event that ends a choice, unless the client already has it, and `more` events
    /// after it.
    fn end_of(
        &mut self,
        choice: u32,
        ending: &Ending,
        more: usize,
        rest: impl FnOnce(&mut dyn Events, &mut BytesMut),
    ) -> Result<(), Closed> {
        let new = self.count(choice, 1);
        self.ended |= 1 << choice;
        if new == 0 {
            self.recall(|events, out| events.end(choice, None, ending, out));
        }
        self.write(new + more, |events, cursor, out| {
            if new > 0 {
                cursor.events[choice as usize] += 1;
                events.end(choice, Some(&*cursor), ending, out);
            }
            rest(events, out);
        })
    }

    fn longest_silence(&self, paused: bool) -> Duration {
        if paused {
            self.silence.min(PAUSED)
        } else {
            self.silence
        }
    }

    /// Writes a keep-alive, unless the client still has earlier events to read.
    fn keep_alive(&mut self) {
        if self.outlet.drained() {
            let _ = self
                .outlet
                .event(|out| self.events.keep_alive(self.ended.trailing_ones(), out));
        }
    }

    fn send_head(&mut self) {
        if let Some(head) = self.head.take() {
            let _ = head.send(Ok(()));
        }
    }

    /// Ends the stream. The head is sent last, so that a short answer leaves in a single write.
    fn end(mut self) -> Option<Outlet> {
        self.outlet.end();
        self.send_head();
        Some(self.outlet)
    }
}
