"""Forwards a node's connections to the members, and can cut the node off from them."""

import contextlib
import socket
import threading

from launcher import free_ports


class Relay:
    """One listening port for each member."""

    def __init__(self, member_ports: list[int]) -> None:
        #: While this is clear, bytes wait, as they do in a network partition.
        self.is_open = threading.Event()
        self.is_open.set()

        ports = free_ports(len(member_ports))
        self.endpoints = ",".join(f"127.0.0.1:{port}" for port in ports)
        for port, member_port in zip(ports, member_ports, strict=True):
            listener = socket.create_server(("127.0.0.1", port))
            threading.Thread(target=self.accept, args=(listener, member_port), daemon=True).start()

    def accept(self, listener: socket.socket, member_port: int) -> None:
        while True:
            client, _ = listener.accept()
            threading.Thread(target=self.serve, args=(client, member_port), daemon=True).start()

    def serve(self, client: socket.socket, member_port: int) -> None:
        with (
            contextlib.suppress(OSError),
            client,
            socket.create_connection(("127.0.0.1", member_port)) as member,
        ):
            responses = threading.Thread(target=self.forward, args=(member, client), daemon=True)
            responses.start()
            self.forward(client, member)
            responses.join()

    def forward(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                self.is_open.wait()
                target.sendall(data)

        self.is_open.wait()
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
