//! Reads the header of the PROXY protocol, with which a trusted proxy begins a connection.
//!
//! `ppp` parses it. This finds its end first, because the bytes after it belong to TLS.

use std::io;
use std::net::IpAddr;

use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The protocol's limit for a line of version 1.
const MAX_PROXY_V1_BYTES: usize = 107;
/// Version 2 begins with this many bytes. The last two are the length of the rest.
const PROXY_V2_FIXED_BYTES: usize = 16;
/// Our limit for version 2. It leaves room for extensions, which are ignored.
const MAX_PROXY_V2_BYTES: usize = 4096;

/// Returns the client's address, or `None` if the header has none, as in a health check.
///
/// A wrong header is `InvalidData`. Other errors mean that the connection has ended.
pub async fn read_client_address(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<IpAddr>> {
    let mut start = [0; v1::PROTOCOL_PREFIX.len()];
    stream.read_exact(&mut start).await?;
    if start == v1::PROTOCOL_PREFIX.as_bytes() {
        read_v1(stream, start.to_vec()).await
    } else if v2::PROTOCOL_PREFIX.starts_with(&start) {
        read_v2(stream, start.to_vec()).await
    } else {
        Err(invalid_header_error(
            "the connection begins with something else",
        ))
    }
}

async fn read_v1(
    stream: &mut (impl AsyncRead + Unpin),
    mut line: Vec<u8>,
) -> io::Result<Option<IpAddr>> {
    while !line.ends_with(b"\n") {
        if line.len() == MAX_PROXY_V1_BYTES {
            return Err(invalid_header_error(format!(
                "it exceeds {MAX_PROXY_V1_BYTES} bytes"
            )));
        }
        line.push(stream.read_u8().await?);
    }
    let header = v1::Header::try_from(line.as_slice()).map_err(invalid_header_error)?;
    Ok(match header.addresses {
        v1::Addresses::Tcp4(addresses) => Some(addresses.source_address.into()),
        v1::Addresses::Tcp6(addresses) => Some(addresses.source_address.into()),
        v1::Addresses::Unknown => None,
    })
}

async fn read_v2(
    stream: &mut (impl AsyncRead + Unpin),
    mut bytes: Vec<u8>,
) -> io::Result<Option<IpAddr>> {
    let bytes_read = bytes.len();
    bytes.resize(PROXY_V2_FIXED_BYTES, 0);
    stream.read_exact(&mut bytes[bytes_read..]).await?;

    let rest_len = u16::from_be_bytes([
        bytes[PROXY_V2_FIXED_BYTES - 2],
        bytes[PROXY_V2_FIXED_BYTES - 1],
    ]);
    let length = PROXY_V2_FIXED_BYTES + usize::from(rest_len);
    if length > MAX_PROXY_V2_BYTES {
        return Err(invalid_header_error(format!(
            "it exceeds {MAX_PROXY_V2_BYTES} bytes"
        )));
    }
    bytes.resize(length, 0);
    stream
        .read_exact(&mut bytes[PROXY_V2_FIXED_BYTES..])
        .await?;

    let header = v2::Header::try_from(bytes.as_slice()).map_err(invalid_header_error)?;
    Ok(match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => {
            Some(addresses.source_address.into())
        }
        (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => {
            Some(addresses.source_address.into())
        }
        _ => None,
    })
}

fn invalid_header_error(reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
