"""Stand-ins for a mail relay, a syslog server and an object store, with the limits that real ones have."""

import base64
import contextlib
import http.server
import socket
import socketserver
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

# What the store answers to a listing, and to the start and the end of an upload.
RESULT = b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>"


def only_tls_1_2(certificate: Path) -> ssl.SSLContext:
    """Writes a self-signed certificate, and returns the settings of a server that uses it."""
    key = certificate.with_suffix(".key")
    line = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext basicConstraints=CA:false"
    line += " -addext subjectAltName=DNS:localhost,DNS:backups.localhost"
    subprocess.run([*line.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificate, key)
    return context


def free_port() -> int:
    """For a program that cannot choose its own, or for an address at which nothing listens."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        return int(free.getsockname()[1])


class Server(socketserver.ThreadingTCPServer):
    """Listens on loopback, and calls `talk` for each connection."""

    daemon_threads = True

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.tls = tls
        self.port = self.server_address[1]
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        with contextlib.suppress(OSError):
            self.talk(request)

    def secure(self, connection: socket.socket) -> socket.socket:
        return self.tls.wrap_socket(connection, server_side=True) if self.tls else connection

    def talk(self, connection: socket.socket) -> None:
        raise NotImplementedError


class Relay(Server):
    """SMTP with STARTTLS. The password is `right`, and the mailbox `gone` does not exist."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        self.greetings: list[str] = []
        self.logins: list[str] = []
        self.delivered: list[str] = []
        super().__init__(tls)

    def talk(self, connection: socket.socket) -> None:
        connection.sendall(b"220 relay\r\n")
        self.converse(connection)
        with self.secure(connection) as secured:
            self.converse(secured)

    def converse(self, connection: socket.socket) -> None:
        with connection.makefile() as lines:
            for reply in self.replies(lines):
                connection.sendall(f"{reply}\r\n".encode())

    def replies(self, lines: Iterator[str]) -> Iterator[str]:
        recipient = ""
        for line in lines:
            match line.split():
                case ["EHLO", name]:
                    self.greetings.append(name)
                    yield "250-relay\r\n250-STARTTLS\r\n250 AUTH PLAIN"
                case ["STARTTLS"]:
                    yield "220 go ahead"
                    return
                case ["AUTH", "PLAIN", login]:
                    password = base64.b64decode(login).decode().split("\0")[-1]
                    self.logins.append(password)
                    yield "235 welcome" if password == "right" else "535 5.7.3 Authentication unsuccessful"
                case ["RCPT", address]:
                    recipient = address.removeprefix("TO:<").partition("@")[0]
                    yield "550 no such user" if recipient == "gone" else "250 OK"
                case ["DATA"]:
                    yield "354 go ahead"
                    if ".\n" in lines:
                        self.delivered.append(recipient)
                        yield "250 OK"
                case _:
                    yield "250 OK"


class Sink(Server):
    """Keeps all bytes that arrive."""

    received = b""

    def talk(self, connection: socket.socket) -> None:
        with self.secure(connection) as secured:
            while piece := secured.recv(1 << 16):
                self.received += piece


class Store(Server):
    """An S3 store that accepts uploads and lists nothing. It checks no signature."""

    # The error code for requests that have the bucket in their path.
    path_style_error = ""
    # How long it waits before it reads a part.
    pause_s = 0

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self.requests: list[tuple[str, str]] = []
        super().__init__(tls)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)

    def talk(self, connection: socket.socket) -> None:
        with self.secure(connection) as secured:
            StoreRequest(secured, ("", 0), self)


class StoreRequest(http.server.BaseHTTPRequestHandler):
    server: Store

    def answer(self) -> None:
        self.server.requests.append((self.command, self.headers["Host"] + self.path))
        if self.command == "PUT":
            time.sleep(self.server.pause_s)
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        error = self.path.startswith("/backups") and self.server.path_style_error
        body = f"<Error><Code>{error}</Code><Key>the-key-id</Key></Error>".encode() if error else RESULT
        self.send_response_only(403 if error else 200)
        self.send_header("ETag", "1")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = answer
