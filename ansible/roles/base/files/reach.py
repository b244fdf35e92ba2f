"""Finds out whether firewalls let traffic reach a server on which no controller runs yet, or a running agent.

    reach.py listen PORT...    answers in the background, and prints the id of that process
    reach.py try PORT...       prints the ports that do not answer

A PORT is `ADDRESS NUMBER/tcp` or `ADDRESS NUMBER/udp`. Real packets find any firewall, on a server or between two.
It must run on Python 3.6, which RHEL 8 has.
"""

import contextlib
import os
import select
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor

# The listener frees the ports after this time, in case the playbook was interrupted.
LISTEN_S = 300
ATTEMPTS = 3
ATTEMPT_S = 2
# A QUIC packet of a reserved version, which a daemon answers with its own versions.
PROBE = b"\xc0\x1a\x2a\x3a\x4a\x08".ljust(1200, b"\0")


class Port:
    def __init__(self, text: str) -> None:
        host, port = text.split()
        number, protocol = port.split("/")
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        family, _, _, _, address = socket.getaddrinfo(host, number, type=kind)[0]
        self.address = address
        self.is_tcp = protocol == "tcp"
        self.socket = socket.socket(family, kind)


def listen(*texts: str) -> None:
    ports = {}
    for text in texts:
        try:
            port = Port(text)
            port.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, port.is_tcp)
            port.socket.bind(port.address)
        except OSError as error:
            sys.exit(f"cannot listen on {text}: {error}; correct this server's addresses in the inventory")
        if port.is_tcp:
            port.socket.listen()
        ports[port.socket] = port

    detach()
    signal.alarm(LISTEN_S)
    while True:
        for ready in select.select(list(ports), [], [])[0]:
            with contextlib.suppress(OSError):
                if ports[ready].is_tcp:
                    ready.accept()[0].close()
                else:
                    ready.sendto(*ready.recvfrom(1))


def detach() -> None:
    """Returns in a child that outlives the SSH session."""
    child = os.fork()
    if child:
        print(child)
        sys.exit()
    os.setsid()
    os.closerange(0, 3)


def answers(text: str) -> bool:
    for _ in range(ATTEMPTS):
        with contextlib.suppress(OSError):
            port = Port(text)
            with port.socket as client:
                client.settimeout(ATTEMPT_S)
                client.connect(port.address)
                if not port.is_tcp:
                    client.send(PROBE)
                    client.recv(1)
                return True
    return False


if __name__ == "__main__":
    if sys.argv[1:2] == ["listen"]:
        listen(*sys.argv[2:])
    elif sys.argv[1:2] == ["try"]:
        with ThreadPoolExecutor(len(sys.argv)) as pool:
            attempts = {text: pool.submit(answers, text) for text in sys.argv[2:]}
        print(", ".join(text for text, attempt in attempts.items() if not attempt.result()))
    else:
        sys.exit(__doc__)
