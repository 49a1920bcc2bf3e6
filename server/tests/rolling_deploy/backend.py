"""An HTTP server that responds with its name: `backend.py PORT NAME`.

After SIGTERM it responds with status 503 for a second, and exits. Proxies would hide a closed port by
retrying on another instance, but pass this status on.
"""

import contextlib
import signal
import socket
import sys

STOPPING_S = 1


def main() -> None:
    """Serve one request at a time until the process is stopped."""
    port, name = int(sys.argv[1]), sys.argv[2]
    status = "200 OK"

    def stop(_number: int, _frame: object) -> None:
        nonlocal status
        status = "503 Stopping"
        signal.alarm(STOPPING_S)

    signal.signal(signal.SIGTERM, stop)
    with socket.create_server(("127.0.0.1", port)) as listener:
        while True:
            connection, _ = listener.accept()
            with connection, contextlib.suppress(OSError), connection.makefile("rb") as request:
                while request.readline().strip():
                    pass
                connection.sendall(f"HTTP/1.0 {status}\r\nContent-Length: {len(name)}\r\n\r\n{name}".encode())


if __name__ == "__main__":
    main()
