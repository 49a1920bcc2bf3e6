"""A real Alertmanager with the shipped configuration, and the notifications that it sends."""

import contextlib
import json
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from stage import ROOT, accelerate, fetch, free_ports, url, wait_for

Alert = dict[str, Any]


class Pager:
    def __init__(self, home: Path, cleanup: contextlib.ExitStack) -> None:
        pages: list[list[Alert]] = []
        self.pages = pages

        class Webhook(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                pages.append(json.loads(body)["alerts"])
                self.send_response_only(200)
                self.end_headers()

        self.port, webhook_port = free_ports(2)
        server = cleanup.enter_context(HTTPServer(("127.0.0.1", webhook_port), Webhook))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cleanup.callback(server.shutdown)

        receiver = "  - name: tenure\n"
        webhook = json.dumps({"url": url(webhook_port), "send_resolved": False})
        config = accelerate((ROOT / "grafana/alertmanager.yml").read_text())
        config = config.replace(receiver, f"{receiver}    webhook_configs: [{webhook}]\n")
        (home / "alertmanager.yml").write_text(config)

        command = [
            "prometheus-alertmanager",
            "--config.file=alertmanager.yml",
            "--storage.path=alertmanager",
            "--cluster.listen-address=",
            "--log.level=error",
            f"--web.listen-address=127.0.0.1:{self.port}",
        ]
        cleanup.callback(cleanup.enter_context(subprocess.Popen(command, cwd=home)).kill)
        wait_for([], self.uninhibited)

    def uninhibited(self) -> list[Alert]:
        """Return the alerts that have been sent, or will be with their group's next notification."""
        return list(json.loads(fetch(self.port, "/api/v2/alerts?inhibited=false")))
