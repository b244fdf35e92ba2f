//! The client's side of a running turn: collects a non-streaming answer, or writes the events of a stream.
//!
//! The HTTP status of a streamed answer is sent together with its first text. So a turn that fails earlier still gets
//! the status code of its error.

use std::time::Duration;

use bytes::BytesMut;
use izar_common::chat::{TokenId, TokenUsage};
use izar_common::id::NumericsId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::cursor::StreamCursor;
use crate::error::Error;
use crate::generation::AnswerDelta;
use crate::output::{AnswerChoice, ChoiceEnding, CompleteAnswer, StreamEventWriter};
use crate::stream_buffer::{StreamBufferWriter, StreamClosedError};

/// How long the HTTP status of a streamed answer waits for the first text. Most failures happen within this time, and
/// no client gives up so early.
const MAX_HTTP_STATUS_DELAY: Duration = Duration::from_secs(3);

/// The keep-alive interval while an answer moves to another worker, so that the client sees that the connection is
/// alive.
pub const FAILOVER_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Where a turn writes its answer for the client.
pub enum ClientSink {
    NonStreaming {
        sender: oneshot::Sender<Result<CompleteAnswer, Error>>,
        choices: Vec<AnswerChoice>,
        numerics: Option<NumericsId>,
    },
    Streaming(StreamingSink),
}

/// Writes the events of an answer to a client that reads it while it is generated.
pub struct StreamingSink {
    /// Receives the decision whether the response is a stream or an error; `None` once it is made.
    status_sender: Option<oneshot::Sender<Result<(), Error>>>,
    /// Whether the first event of each choice has been written.
    has_begun: bool,
    stream_buffer: StreamBufferWriter,
    event_writer: Box<dyn StreamEventWriter>,
    /// What the client has received. A client that resumed its stream has some events of each
    /// choice already; these are not written again.
    cursor: StreamCursor,
    /// How many events each choice has had so far, including those that the client had received
    /// before it resumed the stream.
    event_counts: Vec<u32>,
    /// One bit for each choice that has ended. There are at most eight.
    ended_mask: u8,
    /// When something was last written.
    last_write: Instant,
    keep_alive_interval: Duration,
    /// A choice has lost its worker, and no text has arrived since.
    is_failing_over: bool,
}

impl ClientSink {
    pub fn non_streaming(
        sender: oneshot::Sender<Result<CompleteAnswer, Error>>,
        choices: u32,
    ) -> Self {
        Self::NonStreaming {
            sender,
            choices: (0..choices).map(|_| AnswerChoice::default()).collect(),
            numerics: None,
        }
    }

    /// `cursor` says where the client is in its stream; events that it has are not written again.
    pub fn streaming(
        status_sender: oneshot::Sender<Result<(), Error>>,
        stream_buffer: StreamBufferWriter,
        event_writer: Box<dyn StreamEventWriter>,
        cursor: StreamCursor,
        keep_alive_interval: Duration,
    ) -> Self {
        let has_begun = cursor.received_events.iter().any(|count| *count > 0);
        let mut stream = StreamingSink {
            status_sender: Some(status_sender),
            has_begun,
            stream_buffer,
            event_writer,
            event_counts: vec![0; cursor.received_events.len()],
            ended_mask: 0,
            cursor,
            last_write: Instant::now(),
            keep_alive_interval,
            is_failing_over: false,
        };
        if has_begun {
            let choices = stream.event_counts.len() as u32;
            stream.replay_silently(|event_writer, out| {
                (0..choices).for_each(|choice| event_writer.begin_choice(choice, out))
            });
        }
        Self::Streaming(stream)
    }

    /// Whether the whole answer stays in memory until its end.
    pub fn keeps_answer(&self) -> bool {
        match self {
            ClientSink::NonStreaming { .. } => true,
            ClientSink::Streaming(stream) => stream.event_writer.keeps_answer(),
        }
    }

    /// Waits until the client has disconnected. Cancellation-safe.
    pub async fn disconnected(&mut self) {
        match self {
            ClientSink::NonStreaming { sender, .. } => sender.closed().await,
            ClientSink::Streaming(stream) => drop(stream.stream_buffer.wait_until_closed().await),
        }
    }

    /// Sends new text of a choice. In a stream, each piece becomes one event.
    pub fn send_text(
        &mut self,
        choice: u32,
        delta: &AnswerDelta,
        now: Instant,
    ) -> Result<(), StreamClosedError> {
        match self {
            ClientSink::NonStreaming { choices, .. } => {
                let choice = &mut choices[choice as usize];
                delta.pieces().for_each(|piece| choice.push(piece));
            }
            ClientSink::Streaming(stream) => {
                let new_events = stream.count_new_events(choice, delta.len());
                let already_received = delta.len() - new_events;
                if already_received > 0 {
                    stream.replay_silently(|writer, out| {
                        let pieces = delta.pieces().take(already_received);
                        pieces.for_each(|piece| writer.write_piece(choice, None, piece, out));
                    });
                }
                stream.write_events(new_events, |writer, cursor, out| {
                    for piece in delta.pieces().skip(already_received) {
                        cursor.received_events[choice as usize] += 1;
                        writer.write_piece(choice, Some(&*cursor), piece, out);
                    }
                })?;
                stream.last_write = now;
                stream.is_failing_over = false;
                stream.send_status();
            }
        }
        Ok(())
    }

    /// Whether the client has received events of a choice, in an earlier stream, that this one has not come to yet.
    pub fn is_ahead(&self, choice: u32) -> bool {
        let choice = choice as usize;
        matches!(self, ClientSink::Streaming(stream) if stream.event_counts[choice] < stream.cursor.received_events[choice])
    }

    /// Whether the client claims more events than a choice has, whose text is complete.
    pub fn is_beyond_end(&self, choice: u32) -> bool {
        let choice = choice as usize;
        matches!(self, ClientSink::Streaming(stream) if stream.event_counts[choice] + 1 < stream.cursor.received_events[choice])
    }

    /// Discards the text of a choice. Returns false if some of it was sent.
    pub fn try_discard_text(&mut self, choice: u32) -> bool {
        match self {
            ClientSink::NonStreaming { choices, .. } => {
                choices[choice as usize] = AnswerChoice::default();
                true
            }
            ClientSink::Streaming(stream) => stream.cursor.received_events[choice as usize] == 0,
        }
    }

    /// Sets the embedding vectors of an answer. Only non-streaming answers have any.
    pub fn set_vectors(&mut self, choice: u32, vectors: Vec<Vec<f32>>) {
        if let ClientSink::NonStreaming { choices, .. } = self {
            choices[choice as usize].vectors = vectors;
        }
    }

    /// Sets the tokens of a transcript. Only non-streaming answers have any.
    pub fn set_transcript_tokens(&mut self, choice: u32, tokens: &[TokenId]) {
        if let ClientSink::NonStreaming { choices, .. } = self {
            choices[choice as usize].transcript_tokens = tokens.to_vec();
        }
    }

    /// Sets the numerics id of the answer, which becomes part of the event ids.
    pub fn set_numerics(&mut self, new_numerics: Option<NumericsId>) {
        match self {
            ClientSink::NonStreaming { numerics, .. } => *numerics = new_numerics,
            ClientSink::Streaming(stream) => stream.cursor.numerics = new_numerics,
        }
    }

    /// Notes that the answer pauses because it moves to another worker. Keep-alives then come more
    /// often.
    pub fn mark_failover(&mut self) {
        if let ClientSink::Streaming(stream) = self {
            stream.is_failing_over = true;
        }
    }

    /// Ends a choice while others are still running.
    pub fn end_choice(
        &mut self,
        choice: u32,
        ending: ChoiceEnding,
    ) -> Result<(), StreamClosedError> {
        match self {
            ClientSink::NonStreaming { choices, .. } => choices[choice as usize].ending = ending,
            ClientSink::Streaming(stream) => {
                stream.write_choice_end(choice, &ending, 0, |_, _| ())?
            }
        }
        Ok(())
    }

    /// Writes a keep-alive if one is due. Returns when the next one will be due.
    pub fn keep_alive_if_due(&mut self, now: Instant) -> Option<Instant> {
        let ClientSink::Streaming(stream) = self else {
            return None;
        };
        let interval = match (&stream.status_sender, stream.is_failing_over) {
            (Some(_), _) => MAX_HTTP_STATUS_DELAY,
            (None, is_failing_over) => stream.current_keep_alive_interval(is_failing_over),
        };
        if now < stream.last_write + interval {
            return Some(stream.last_write + interval);
        }
        // Errors do not matter here. Whoever writes the next text will notice them.
        match stream.status_sender {
            Some(_) => drop(stream.write_events(0, |_, _, _| ())),
            None => stream.write_keep_alive(),
        }
        stream.send_status();
        stream.last_write = now;
        Some(now + stream.current_keep_alive_interval(stream.is_failing_over))
    }

    /// Ends the last choice, and with it the answer. Returns the stream buffer if it may hold unsent events.
    pub fn finish(
        mut self,
        choice: u32,
        ending: ChoiceEnding,
        usage: TokenUsage,
    ) -> Option<StreamBufferWriter> {
        if let ClientSink::NonStreaming { .. } = self {
            let _ = self.end_choice(choice, ending.clone());
        }
        match self {
            ClientSink::NonStreaming {
                sender,
                choices,
                numerics,
            } => {
                let _ = sender.send(Ok(CompleteAnswer {
                    choices,
                    usage,
                    numerics,
                }));
                None
            }
            ClientSink::Streaming(mut stream) => {
                let _ = stream
                    .write_choice_end(choice, &ending, 1, |writer, out| writer.finish(usage, out));
                stream.end()
            }
        }
    }

    /// Whether the status of the response has been sent.
    pub fn has_sent_status(&self) -> bool {
        matches!(self, ClientSink::Streaming(stream) if stream.status_sender.is_none())
    }

    /// Ends the answer with an error: as the status of the response if nothing was sent yet,
    /// otherwise as the last event.
    pub fn fail(self, error: Error) -> Option<StreamBufferWriter> {
        match self {
            ClientSink::NonStreaming { sender, .. } => {
                let _ = sender.send(Err(error));
                None
            }
            ClientSink::Streaming(mut stream) => match stream.status_sender.take() {
                Some(status_sender) => {
                    let _ = status_sender.send(Err(error));
                    None
                }
                None => {
                    let _ = stream
                        .stream_buffer
                        .write_event(|out| stream.event_writer.fail(&error, out));
                    stream.end()
                }
            },
        }
    }
}

impl StreamingSink {
    /// Writes `count` events. The first time, the events that begin each choice come before them.
    fn write_events(
        &mut self,
        count: usize,
        write: impl FnOnce(&mut dyn StreamEventWriter, &mut StreamCursor, &mut BytesMut),
    ) -> Result<(), StreamClosedError> {
        let begin_events = if self.has_begun {
            0
        } else {
            self.event_counts.len()
        };
        self.has_begun = true;
        let writer = self.event_writer.as_mut();
        let cursor = &mut self.cursor;
        self.stream_buffer
            .write_events(count + begin_events, |out| {
                (0..begin_events as u32).for_each(|choice| writer.begin_choice(choice, out));
                write(writer, cursor, out);
            })
    }

    /// Gives the event writer events that the client already has, and drops their bytes. So the writer knows the whole
    /// answer.
    fn replay_silently(&mut self, write: impl FnOnce(&mut dyn StreamEventWriter, &mut BytesMut)) {
        write(self.event_writer.as_mut(), &mut BytesMut::new());
    }

    /// Counts the next events of a choice. Returns how many of them the client does not have yet.
    fn count_new_events(&mut self, choice: u32, added: usize) -> usize {
        let count = &mut self.event_counts[choice as usize];
        let received = self.cursor.received_events[choice as usize];
        *count += added as u32;
        count.saturating_sub(received) as usize
    }

    /// Writes the event that ends a choice, unless the client already has it, and `extra_events` after it.
    fn write_choice_end(
        &mut self,
        choice: u32,
        ending: &ChoiceEnding,
        extra_events: usize,
        write_extra: impl FnOnce(&mut dyn StreamEventWriter, &mut BytesMut),
    ) -> Result<(), StreamClosedError> {
        let new_events = self.count_new_events(choice, 1);
        self.ended_mask |= 1 << choice;
        if new_events == 0 {
            self.replay_silently(|writer, out| writer.end_choice(choice, None, ending, out));
        }
        self.write_events(new_events + extra_events, |writer, cursor, out| {
            if new_events > 0 {
                cursor.received_events[choice as usize] += 1;
                writer.end_choice(choice, Some(&*cursor), ending, out);
            }
            write_extra(writer, out);
        })
    }

    fn current_keep_alive_interval(&self, is_failing_over: bool) -> Duration {
        if is_failing_over {
            self.keep_alive_interval.min(FAILOVER_KEEP_ALIVE_INTERVAL)
        } else {
            self.keep_alive_interval
        }
    }

    /// Writes a keep-alive, unless the client still has earlier events to read.
    fn write_keep_alive(&mut self) {
        if self.stream_buffer.is_drained() {
            let _ = self.stream_buffer.write_event(|out| {
                self.event_writer
                    .keep_alive(self.ended_mask.trailing_ones(), out)
            });
        }
    }

    fn send_status(&mut self) {
        if let Some(status_sender) = self.status_sender.take() {
            let _ = status_sender.send(Ok(()));
        }
    }

    /// Ends the stream. The status is sent last, so that a short answer leaves in a single write.
    fn end(mut self) -> Option<StreamBufferWriter> {
        self.stream_buffer.end();
        self.send_status();
        Some(self.stream_buffer)
    }
}
