//! The body of a streamed answer: a buffer that the turn fills and the connection empties.
//!
//! This is not a channel of events. The turn writes events directly into one growing buffer, and
//! the connection takes everything that is there at once. So a token costs no allocation, and
//! events that have queued up leave in one write.
//!
//! There is no backpressure: a slow client never slows its turn down, because the buffer can hold the whole answer. The
//! client is disconnected only when the memory budget of all requests is used up.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;

use crate::memory::MemoryReservation;

/// Initial capacity of the buffer, enough for an answer of about 16 tokens.
const INITIAL_STREAM_BUFFER_BYTES: usize = 4 << 10;

/// Why a body ends early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamClosedError {
    #[error("the client left")]
    ClientLeft,
    /// This side has ended the stream: the client read too slowly, or the turn panicked.
    #[error("the client read too slowly")]
    Aborted,
}

#[derive(Debug)]
struct StreamBufferState {
    buffer: BytesMut,
    /// Covers what the buffer holds beyond its initial capacity.
    reservation: MemoryReservation,
    /// How many events are in the buffer.
    event_count: usize,
    has_ended: bool,
    closed: Option<StreamClosedError>,
    /// Wakes the connection when there is something to send.
    reader_waker: Option<Waker>,
    /// Wakes the turn when the client has left or, after the answer's end, has read everything.
    writer_waker: Option<Waker>,
}

impl StreamBufferState {
    /// Disconnects the client and frees the buffer.
    fn disconnect(&mut self) {
        self.closed = Some(StreamClosedError::Aborted);
        self.buffer = BytesMut::new();
        self.reservation.clear();
    }
}

type SharedStreamBufferState = Arc<Mutex<StreamBufferState>>;

fn lock(shared: &SharedStreamBufferState) -> MutexGuard<'_, StreamBufferState> {
    shared
        .lock()
        .expect("no code panics while it holds this lock")
}

/// Creates both ends of a buffer. It holds at most `max_events`, and no more bytes than `reservation` can grow to.
pub fn new_stream_buffer(
    max_events: usize,
    reservation: MemoryReservation,
) -> (StreamBufferWriter, StreamBufferReader) {
    let buffer = BytesMut::with_capacity(INITIAL_STREAM_BUFFER_BYTES);
    let state = StreamBufferState {
        buffer,
        reservation,
        event_count: 0,
        has_ended: false,
        closed: None,
        reader_waker: None,
        writer_waker: None,
    };
    let shared = Arc::new(Mutex::new(state));
    (
        StreamBufferWriter {
            shared: shared.clone(),
            max_events,
        },
        StreamBufferReader { shared },
    )
}

/// The end of the buffer that the turn writes events to.
#[derive(Debug)]
pub struct StreamBufferWriter {
    shared: SharedStreamBufferState,
    max_events: usize,
}

impl StreamBufferWriter {
    /// Adds one event, which `write` appends to the buffer. If the buffer is full, the client is
    /// disconnected.
    pub fn write_event(
        &mut self,
        write: impl FnOnce(&mut BytesMut),
    ) -> Result<(), StreamClosedError> {
        self.write_events(1, write)
    }

    /// Adds `count` events at once.
    pub fn write_events(
        &mut self,
        count: usize,
        write: impl FnOnce(&mut BytesMut),
    ) -> Result<(), StreamClosedError> {
        let (reader, result) = {
            let mut state = lock(&self.shared);
            if let Some(closed) = state.closed {
                return Err(closed);
            }
            let mut is_full = state.event_count + count > self.max_events;
            if !is_full {
                let covered_bytes = state.buffer.len().max(INITIAL_STREAM_BUFFER_BYTES);
                write(&mut state.buffer);
                state.event_count += count;
                let added_bytes = state.buffer.len().saturating_sub(covered_bytes);
                is_full =
                    added_bytes > 0 && state.reservation.grow_for_answer(added_bytes).is_err();
            }
            if is_full {
                state.disconnect();
            }
            (
                state.reader_waker.take(),
                if is_full {
                    Err(StreamClosedError::Aborted)
                } else {
                    Ok(())
                },
            )
        };
        if let Some(reader) = reader {
            reader.wake();
        }
        result
    }

    /// Whether the connection has taken everything so far.
    pub fn is_drained(&self) -> bool {
        lock(&self.shared).buffer.is_empty()
    }

    /// Waits until the client has left or was disconnected. Cancellation-safe.
    pub async fn wait_until_closed(&self) -> StreamClosedError {
        std::future::poll_fn(|cx| self.poll_state(cx, |state| state.closed)).await
    }

    /// Waits until the connection has taken everything, or the client has left. Cancellation-safe.
    async fn wait_until_drained(&self) {
        std::future::poll_fn(|cx| {
            self.poll_state(cx, |state| {
                (state.closed.is_some() || state.buffer.is_empty()).then_some(())
            })
        })
        .await;
    }

    fn poll_state<T>(
        &self,
        cx: &Context<'_>,
        ready: impl Fn(&StreamBufferState) -> Option<T>,
    ) -> Poll<T> {
        let mut state = lock(&self.shared);
        if let Some(value) = ready(&state) {
            return Poll::Ready(value);
        }
        match &mut state.writer_waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Ends the answer. What is in the buffer is still sent.
    pub fn end(&mut self) {
        let reader = {
            let mut state = lock(&self.shared);
            state.has_ended = true;
            state.reader_waker.take()
        };
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    /// To be called after `end`. Waits until the connection has taken the rest; after `timeout`, disconnects the client
    /// and frees the buffer.
    pub async fn drain(self, timeout: std::time::Duration) {
        if self.is_drained()
            || tokio::time::timeout(timeout, self.wait_until_drained())
                .await
                .is_ok()
        {
            return;
        }
        let mut state = lock(&self.shared);
        state.disconnect();
        if let Some(reader) = state.reader_waker.take() {
            reader.wake();
        }
    }
}

/// If a turn panics, it drops this without calling `end`. The body then ends with an error, so that
/// the client does not mistake the answer for complete.
impl Drop for StreamBufferWriter {
    fn drop(&mut self) {
        let mut state = lock(&self.shared);
        if !state.has_ended && state.closed.is_none() {
            state.closed = Some(StreamClosedError::Aborted);
        }
        if let Some(reader) = state.reader_waker.take() {
            reader.wake();
        }
    }
}

/// The end of the buffer that the connection reads from: the body of the HTTP response.
#[derive(Debug)]
pub struct StreamBufferReader {
    shared: SharedStreamBufferState,
}

impl StreamBufferReader {
    /// Whether the whole answer has been read.
    pub fn is_ended(&self) -> bool {
        let state = lock(&self.shared);
        state.has_ended && state.closed.is_none() && state.buffer.is_empty()
    }
}

impl Stream for StreamBufferReader {
    type Item = Result<Bytes, StreamClosedError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = lock(&self.shared);
        if !state.buffer.is_empty() {
            let bytes = state.buffer.split().freeze();
            state.event_count = 0;
            state.reservation.clear();
            // Only after the end does the turn wait for the buffer to be empty. Before, it waits
            // for the client to leave.
            let writer = if state.has_ended {
                state.writer_waker.take()
            } else {
                None
            };
            drop(state);
            if let Some(writer) = writer {
                writer.wake();
            }
            return Poll::Ready(Some(Ok(bytes)));
        }
        if let Some(closed) = state.closed {
            return Poll::Ready(Some(Err(closed)));
        }
        if state.has_ended {
            return Poll::Ready(None);
        }
        match &mut state.reader_waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}

impl Drop for StreamBufferReader {
    fn drop(&mut self) {
        let writer = {
            let mut state = lock(&self.shared);
            state.closed.get_or_insert(StreamClosedError::ClientLeft);
            state.buffer = BytesMut::new();
            state.reservation.clear();
            state.writer_waker.take()
        };
        if let Some(writer) = writer {
            writer.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::BufMut;
    use futures_util::StreamExt;

    use super::{
        INITIAL_STREAM_BUFFER_BYTES, StreamBufferReader, StreamBufferWriter, StreamClosedError,
    };
    use crate::memory;

    /// An outlet with memory for `bytes` beyond the initial capacity.
    fn outlet_within(limit: usize, bytes: usize) -> (StreamBufferWriter, StreamBufferReader) {
        super::new_stream_buffer(limit, memory::test_reservation(bytes))
    }
    fn outlet(limit: usize) -> (StreamBufferWriter, StreamBufferReader) {
        outlet_within(limit, 0)
    }

    fn put(stream_buffer: &mut StreamBufferWriter, text: &str) -> Result<(), StreamClosedError> {
        stream_buffer.write_event(|buffer| buffer.put_slice(text.as_bytes()))
    }

    #[tokio::test]
    async fn waiting_events_leave_in_one_frame() {
        let (mut stream_buffer, mut body) = outlet(10);
        put(&mut stream_buffer, "a").unwrap();
        put(&mut stream_buffer, "b").unwrap();
        assert_eq!(body.next().await.unwrap().unwrap(), "ab");
        put(&mut stream_buffer, "c").unwrap();
        stream_buffer.end();
        assert_eq!(body.next().await.unwrap().unwrap(), "c");
        assert!(body.is_ended() && body.next().await.is_none());
    }

    #[tokio::test]
    async fn a_waiting_connection_is_woken_by_an_event() {
        let (mut stream_buffer, mut body) = outlet(10);
        let reader = tokio::spawn(async move { body.next().await });
        tokio::task::yield_now().await;
        put(&mut stream_buffer, "late").unwrap();
        assert_eq!(reader.await.unwrap().unwrap().unwrap(), "late");
    }

    #[tokio::test]
    async fn a_client_that_reads_nothing_is_disconnected_when_its_buffer_is_full() {
        let (mut stream_buffer, mut body) = outlet(2);
        put(&mut stream_buffer, "a").unwrap();
        put(&mut stream_buffer, "b").unwrap();
        assert_eq!(
            put(&mut stream_buffer, "c"),
            Err(StreamClosedError::Aborted)
        );
        assert_eq!(
            stream_buffer.wait_until_closed().await,
            StreamClosedError::Aborted
        );
        assert_eq!(body.next().await, Some(Err(StreamClosedError::Aborted)));
    }

    #[tokio::test]
    async fn a_slow_client_is_disconnected_when_the_memory_budget_is_used_up() {
        let (mut stream_buffer, mut body) = outlet_within(100, 10);
        put(&mut stream_buffer, &"x".repeat(INITIAL_STREAM_BUFFER_BYTES)).unwrap();
        put(&mut stream_buffer, "0123456789").unwrap();
        assert_eq!(
            body.next().await.unwrap().unwrap().len(),
            INITIAL_STREAM_BUFFER_BYTES + 10
        );
        put(&mut stream_buffer, &"x".repeat(INITIAL_STREAM_BUFFER_BYTES)).unwrap();
        assert_eq!(
            put(&mut stream_buffer, "01234567890"),
            Err(StreamClosedError::Aborted)
        );
        assert_eq!(body.next().await, Some(Err(StreamClosedError::Aborted)));
    }

    #[tokio::test]
    async fn a_client_that_leaves_is_noticed() {
        let (mut stream_buffer, body) = outlet(2);
        let (gone, ()) = tokio::join!(stream_buffer.wait_until_closed(), async { drop(body) });
        assert_eq!(gone, StreamClosedError::ClientLeft);
        assert_eq!(
            put(&mut stream_buffer, "a"),
            Err(StreamClosedError::ClientLeft)
        );
    }

    #[tokio::test]
    async fn a_finished_answer_waits_for_a_slow_client_for_a_limited_time() {
        let (mut stream_buffer, mut body) = outlet(2);
        put(&mut stream_buffer, "rest").unwrap();
        stream_buffer.end();
        stream_buffer.drain(Duration::from_millis(10)).await;
        assert_eq!(body.next().await, Some(Err(StreamClosedError::Aborted)));
    }

    #[tokio::test]
    async fn drain_returns_as_soon_as_the_rest_is_taken() {
        let (mut stream_buffer, mut body) = outlet(2);
        put(&mut stream_buffer, "rest").unwrap();
        stream_buffer.end();
        let (taken, ()) = tokio::join!(body.next(), stream_buffer.drain(Duration::MAX));
        assert_eq!(taken.unwrap().unwrap(), "rest");
        assert!(body.next().await.is_none());
    }

    #[tokio::test]
    async fn an_answer_without_an_end_breaks_off_with_an_error() {
        let (stream_buffer, mut body) = outlet(2);
        drop(stream_buffer);
        assert_eq!(body.next().await, Some(Err(StreamClosedError::Aborted)));
    }
}
