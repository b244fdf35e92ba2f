//! The client of the repair helper (`repair_helper`): one line to its socket, one line back.

use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use izar_common::id::GpuId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// How long a response may take. systemd ends the helper after 120 s.
const REPAIR_HELPER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(130);

/// A response includes the output of a failed program.
const MAX_REPAIR_RESPONSE_BYTES: u64 = 4096;

/// Returns a GPU's UUID in the driver's spelling.
pub fn driver_uuid(gpu: &GpuId) -> String {
    format!("GPU-{}", gpu.as_str().trim_start_matches("gpu-"))
}

/// Fails if the socket does not exist.
pub fn check_socket(socket: &Path) -> Result<(), String> {
    match std::fs::metadata(socket) {
        Ok(found) if found.file_type().is_socket() => Ok(()),
        Ok(_) => Err(format!("{} is not a socket", socket.display())),
        Err(error) => Err(format!(
            "{}: {error}; is izar-gpu.socket enabled?",
            socket.display()
        )),
    }
}

/// Sends a request. Fails with the helper's response, or with why there is none.
pub async fn send_request(socket: &Path, request: &str) -> Result<(), String> {
    let round_trip = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(format!("{request}\n").as_bytes()).await?;
        let mut response = Vec::new();
        stream
            .take(MAX_REPAIR_RESPONSE_BYTES)
            .read_to_end(&mut response)
            .await?;
        Ok::<_, std::io::Error>(String::from_utf8_lossy(&response).trim().to_owned())
    };
    match timeout(REPAIR_HELPER_RESPONSE_TIMEOUT, round_trip).await {
        Ok(Ok(response)) if response == "ok" || response.starts_with("ok ") => Ok(()),
        Ok(Ok(response)) if response.is_empty() => {
            Err(format!("{request}: {} gave no answer", socket.display()))
        }
        Ok(Ok(response)) => Err(format!("{request}: {response}")),
        Ok(Err(error)) => Err(format!("{request}: {}: {error}", socket.display())),
        Err(_) => Err(format!(
            "{request}: no answer within {} s",
            REPAIR_HELPER_RESPONSE_TIMEOUT.as_secs()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UnixListener;

    #[test]
    fn uuids_are_spelled_as_the_driver_does() {
        let gpu = "gpu-5f2a1c3e-0b1d-4c5e-9f80-aabbccddeeff".parse().unwrap();
        assert_eq!(
            driver_uuid(&gpu),
            "GPU-5f2a1c3e-0b1d-4c5e-9f80-aabbccddeeff"
        );
    }

    /// Returns the result for an answer of the helper.
    async fn answered(response: &'static str) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("gpu.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let helper = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut line = [0; 7];
            stream.read_exact(&mut line).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            line
        });
        let response = send_request(&socket, "reboot").await;
        assert_eq!(&helper.await.unwrap(), b"reboot\n");
        response
    }

    #[tokio::test]
    async fn an_answer_is_ok_or_an_error() {
        assert_eq!(answered("ok\n").await, Ok(()));
        assert_eq!(answered("ok ended=2\n").await, Ok(()));
        assert_eq!(
            answered("refused: not a request\n").await,
            Err("reboot: refused: not a request".into())
        );
        assert!(answered("").await.unwrap_err().contains("gave no answer"));
    }

    #[tokio::test]
    async fn the_error_names_a_missing_socket() {
        let nowhere = Path::new("/nowhere/gpu.sock");
        for error in [
            send_request(nowhere, "reboot").await.unwrap_err(),
            check_socket(nowhere).unwrap_err(),
        ] {
            assert!(error.contains("/nowhere/gpu.sock"), "{error}");
        }
        assert!(
            check_socket(Path::new("/"))
                .unwrap_err()
                .contains("not a socket")
        );
    }
}
