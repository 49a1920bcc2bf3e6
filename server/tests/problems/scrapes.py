"""A proxy that gives members the usual time for a scrape, although Prometheus runs faster. Its own
timeout cannot exceed its interval of a second, so it would take members on a busy machine for dead.
"""

import contextlib
import threading
import urllib.request
from concurrent.futures import Future, ThreadPoolExecutor, wait
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def start_proxy(port: int, urls: list[str], cleanup: contextlib.ExitStack) -> None:
    """Respond with a member's previous page while it is working on the next one."""
    pool = cleanup.enter_context(ThreadPoolExecutor())
    pages: dict[str, bytes] = {}
    scrapes: dict[str, Future[None]] = {}

    def scrape(url: str) -> None:
        try:
            with urllib.request.urlopen(url, timeout=10) as response:
                pages[url] = response.read()
        except OSError, HTTPException:
            pages[url] = b""

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path not in scrapes or scrapes[self.path].done():
                scrapes[self.path] = pool.submit(scrape, self.path)
            wait([scrapes[self.path]], timeout=0.3)

            page = pages[self.path]
            with contextlib.suppress(OSError):
                self.send_response_only(200 if page else 502)
                self.send_header("Content-Type", "text/plain")
                self.end_headers()
                self.wfile.write(page)

    list(pool.map(scrape, urls))
    server = cleanup.enter_context(ThreadingHTTPServer(("127.0.0.1", port), Proxy))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cleanup.callback(server.shutdown)
