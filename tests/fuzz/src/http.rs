//! What we parse of a tenant's request ourselves: event ids, queries, file names, HTTP/2 frames, the
//! headers of proxies, and JSON before and after its parser.

use std::io::IoSlice;
use std::net::IpAddr;

use bytes::BytesMut;
use izar_common::id::Hash;
use izar_common::signature::{CanonicalStringToSign, SignedRequestParts};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::borrowed::cursor::StreamCursor;
use crate::borrowed::source::ConnectionSource;
use crate::borrowed::{body_size, filename, goaway, proxy_header, surrogate};
use crate::stream::{Stream, now};
use crate::{first_line, parts};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The first line names the parser.
pub fn http(input: &[u8]) {
    match first_line(input) {
        (b"id", id) => event_id(&String::from_utf8_lossy(id)),
        (b"query", query) => canonical_query(&String::from_utf8_lossy(query)),
        (b"name", header) => file_name(header),
        (b"json", body) => json(body),
        (b"h2", traffic) => frames(traffic),
        (b"forwarded", claim) => forwarded_for(claim),
        (b"proxy", bytes) => proxy_protocol(bytes),
        _ => {}
    }
}

fn event_id(id: &str) {
    let Ok(cursor) = id.parse::<StreamCursor>() else {
        return;
    };
    assert!((1..=8).contains(&cursor.received_events.len()));
    let mut written = BytesMut::new();
    cursor.write_event_id(&mut written);
    assert_eq!(String::from_utf8_lossy(&written).parse(), Ok(cursor));
}

/// A signature covers the decoded pairs, and neither their order nor their spelling.
fn canonical_query(query: &str) {
    let mut pairs = decoded_pairs(query);
    pairs.reverse();
    let signature = sign(query);
    assert_eq!(sign(&escaped_query(&pairs)), signature);

    let Some([name, value]) = pairs.pop() else {
        return;
    };
    assert_ne!(sign(&escaped_query(&pairs)), signature, "a pair is lost");
    pairs.push([[&name[..], b"=", &value].concat(), Vec::new()]);
    assert_ne!(sign(&escaped_query(&pairs)), signature, "`=` is ambiguous");
}

fn sign(query: &str) -> Hash {
    let parts = SignedRequestParts {
        method: "GET",
        path: "/",
        query,
        timestamp: "1",
        nonce: "n",
        body: b"",
    };
    CanonicalStringToSign::new(parts).sign(b"SK_fuzz")
}

/// Decodes a query without the library that the server uses.
fn decoded_pairs(query: &str) -> Vec<[Vec<u8>; 2]> {
    let decode = |text: &str| {
        let mut rest = text.as_bytes();
        let mut bytes = Vec::new();
        while let Some(first) = rest.first() {
            let digit = |at| char::from(*rest.get(at)?).to_digit(16);
            let (byte, length) = match (first, digit(1), digit(2)) {
                (b'%', Some(high), Some(low)) => ((16 * high + low) as u8, 3),
                (b'+', ..) => (b' ', 1),
                _ => (*first, 1),
            };
            bytes.push(byte);
            rest = &rest[length..];
        }
        bytes
    };
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .map(|(name, value)| [decode(name), decode(value)])
        .collect()
}

fn escaped_query(pairs: &[[Vec<u8>; 2]]) -> String {
    let escape = |bytes: &[u8]| -> String { bytes.iter().map(|b| format!("%{b:02x}")).collect() };
    let pair = |[name, value]: &[Vec<u8>; 2]| format!("{}={}&", escape(name), escape(value));
    pairs.iter().map(pair).collect()
}

/// Nothing that a client claims changes the address that its proxy appends.
fn forwarded_for(claim: &[u8]) {
    let proxies = serde_json::from_str(r#"{"forwarded_for": ["10.0.0.0/8"]}"#).unwrap();
    let proxy = ConnectionSource::classify(&proxies, [10, 0, 0, 1].into());
    let _ = proxy.resolve_client(&proxies, [claim].into_iter());

    let appended = [claim, b", 192.0.2.7"].concat();
    let client = proxy.resolve_client(&proxies, [claim, appended.as_slice()].into_iter());
    assert_eq!(client, Ok(IpAddr::from([192, 0, 2, 7])));
}

/// How the socket cuts a PROXY header changes neither its meaning nor what is left for TLS.
fn proxy_protocol(incoming: &[u8]) {
    let read = |step| {
        let mut stream = Stream {
            incoming,
            outgoing: &mut Vec::new(),
            step,
        };
        let named = now(proxy_header::read_client_address(&mut stream)).ok();
        (named, stream.incoming.len())
    };
    assert_eq!(read(1), read(usize::MAX));
}

fn file_name(header: &[u8]) {
    let name = filename::parse(header).unwrap_or_default();
    assert!(!name.contains(['/', '\\']) && !name.contains(char::is_control));
}

fn json(body: &[u8]) {
    match serde_json::from_slice::<serde_json::Value>(body) {
        // What takes memory when it is parsed must never pass for an image.
        Ok(value) => assert!(!body_size::is_within_limit(body, values(&value) - 1)),
        Err(error) => {
            body_size::is_within_limit(body, 0);
            surrogate::find_lone(body, &error);
        }
    }
}

/// Counts the values in JSON. Each takes at least one byte outside of strings.
fn values(value: &serde_json::Value) -> usize {
    let items = value.as_array().into_iter().flatten();
    let fields = value.as_object().into_iter().flat_map(|map| map.values());
    1 + items.chain(fields).map(values).sum::<usize>()
}

/// The parts are what the client and the server send in turn. How the socket cuts them must not matter.
fn frames(traffic: &[u8]) {
    let whole = watch(traffic, usize::MAX);
    for step in [1, 7] {
        assert_eq!(watch(traffic, step), whole, "{step} bytes at a time");
    }
}

/// Returns whether the connection is quiet and used after each part, and what the server has sent.
fn watch(traffic: &[u8], step: usize) -> (Vec<[bool; 2]>, Vec<u8>) {
    let from_client: Vec<_> = [PREFACE]
        .into_iter()
        .chain(parts(traffic).step_by(2))
        .collect();
    let incoming = from_client.concat();
    let mut sent = Vec::new();
    let (mut watched, goaway) = goaway::track_streams(Stream {
        incoming: &incoming,
        outgoing: &mut sent,
        step,
    });
    now(watched.read_exact(&mut [0; PREFACE.len()])).unwrap();

    let mut states = Vec::new();
    for (turn, mut part) in parts(traffic).enumerate() {
        if turn % 2 == 0 {
            now(watched.read_exact(&mut vec![0; part.len()])).unwrap();
        } else if step == 1 {
            now(watched.write_all(part)).unwrap();
        } else {
            while !part.is_empty() {
                let halves = <[_; 2]>::from(part.split_at(part.len().min(5))).map(IoSlice::new);
                part = &part[now(watched.write_vectored(&halves)).unwrap()..];
            }
        }
        states.push([goaway.is_quiet(), goaway.has_seen_request()]);
    }
    drop(watched);
    now(goaway.send()).unwrap();
    (states, sent)
}
