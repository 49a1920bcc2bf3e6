"""Forwards connections to a port, except those of one process."""

import contextlib
import socket
import subprocess
import threading


class Relay:
    def __init__(self, port: int, target: int) -> None:
        self.port = port
        self.target = target
        self.refused_pid: int | None = None
        self.connections: list[socket.socket] = []
        listener = socket.create_server(("127.0.0.1", port))
        threading.Thread(target=self.accept, args=[listener], daemon=True).start()

    def refuse(self, pid: int | None) -> None:
        """Close the connections of this process, now and later. `None` admits all again."""
        self.refused_pid = pid
        for connection in list(self.connections):
            with contextlib.suppress(OSError):
                if self.is_refused(connection):
                    connection.shutdown(socket.SHUT_RDWR)

    def is_refused(self, connection: socket.socket) -> bool:
        if self.refused_pid is None:
            return False
        command = ["ss", "--tcp", "--processes", "sport", f"= :{connection.getpeername()[1]}"]
        return f"pid={self.refused_pid}," in subprocess.check_output(command, text=True)

    def accept(self, listener: socket.socket) -> None:
        while True:
            incoming, _ = listener.accept()
            threading.Thread(target=self.serve, args=[incoming], daemon=True).start()

    def serve(self, incoming: socket.socket) -> None:
        self.connections.append(incoming)
        with incoming, contextlib.suppress(OSError):
            if not self.is_refused(incoming):
                with socket.create_connection(("127.0.0.1", self.target)) as outgoing:
                    threading.Thread(target=copy, args=[outgoing, incoming], daemon=True).start()
                    copy(incoming, outgoing)
        self.connections.remove(incoming)


def copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
