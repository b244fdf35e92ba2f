"""A neighbour that can go down, and return on the same port."""

import contextlib
import http.server
import socket
import ssl
import threading


class StandIn:
    """Gives every HTTP request the same answer. Without an answer, it only reads, like a syslog server."""

    def __init__(self, port: int, answer: bytes, tls: ssl.SSLContext | None) -> None:
        self.port, self.answer, self.tls = port, answer, tls
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{port}"
        self.status = 200
        self.bodies: list[bytes] = []
        self.connections: list[socket.socket] = []
        self.start()

    def start(self) -> None:
        self.server = Server(("127.0.0.1", self.port), Handler)
        self.server.owner = self
        if self.tls:
            self.server.socket = self.tls.wrap_socket(self.server.socket, server_side=True)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.server.shutdown()
        self.server.server_close()
        while self.connections:
            with contextlib.suppress(OSError):
                self.connections.pop().shutdown(socket.SHUT_RDWR)


class Server(http.server.ThreadingHTTPServer):
    owner: StandIn


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def handle(self) -> None:
        self.server.owner.connections.append(self.connection)
        with contextlib.suppress(OSError):
            if self.server.owner.answer:
                super().handle()
            else:
                self.rfile.read()

    def reply(self) -> None:
        owner = self.server.owner
        owner.bodies.append(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        self.send_response_only(owner.status)
        self.send_header("Content-Length", str(len(owner.answer)))
        self.end_headers()
        self.wfile.write(owner.answer)

    do_GET = do_POST = reply
