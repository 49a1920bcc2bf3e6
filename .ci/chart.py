"""Tests which values the Helm chart refuses, also in an upgrade: chart.py HELM CHART."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

INSTALLED_ARGS = ["--name=a", "--initial-cluster=a=https://a:1,b=https://b:1,c=https://c:1"]

#: The part of the Kubernetes API that `lookup` reads, with three members scaled down to none.
API = {
    "/apis/apps/v1": {
        "groupVersion": "apps/v1",
        "resources": [{"name": "statefulsets", "kind": "StatefulSet", "namespaced": True}],
    },
    "/apis/apps/v1/namespaces/default/statefulsets/installed": {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "spec": {
            "replicas": 0,
            "template": {"spec": {"containers": [{"name": "tenured", "args": INSTALLED_ARGS}]}},
        },
    },
}

#: Release, values, whether helm accepts them, and a text in its output.
CASES = [
    ("fresh", "members=5", True, "replicas: 5"),
    ("fresh", "members=0", False, "members must be between 1 and 9, got 0"),
    ("fresh", "members=three", False, "members must be between 1 and 9, got three"),
    ("fresh", "clusterState=old", False, "clusterState must be new or existing"),
    ("fresh", "flags={--log-outputs=/a: #b}", True, '- "--log-outputs=/a: #b"'),
    ("fresh", "env[0].name=PRIORITY,env[0].value=high", True, "- name: PRIORITY"),
    ("fresh", "backup=null,history=null,clusterState=null", True, "--initial-cluster-state=new"),
    ("fresh", "backup.schedule=@daily", False, "backup.claim must name"),
    ("fresh", "backup.schedule=@daily,backup.claim=b,backup.keep=0", False, "backup.keep must be"),
    ("fresh", "backup.schedule=@daily,backup.claim=b,backup.keep=7", True, "--keep=7"),
    ("installed", "members=3", True, "replicas: 3"),
    ("installed", "members=4", False, "cannot change members from 3 to 4"),
    ("installed", "members=5,clusterState=existing", False, "cannot change members from 3 to 5"),
    ("installed", "members=1,clusterState=existing", False, "cannot change members from 3 to 1"),
    ("installed", "members=4,clusterState=existing", True, "--initial-cluster-state=existing"),
    ("installed", "members=2,clusterState=existing", True, "replicas: 2"),
]


class ApiHandler(BaseHTTPRequestHandler):
    """Serves `API`."""

    def do_GET(self) -> None:
        """Send the object at the requested path."""
        found = API.get(self.path.partition("?")[0])
        self.send_response(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(found or {}).encode())

    def log_message(self, *_: object) -> None:
        """Log nothing."""


def main(helm: str, chart: str) -> None:
    """Render the chart for each case."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), ApiHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    config = {
        "clusters": [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test"}}],
        "current-context": "test",
    }

    with tempfile.NamedTemporaryFile() as file:
        Path(file.name).write_text(json.dumps(config))
        for release, values, accepted, text in CASES:
            command = [helm, "template", release, chart, "--dry-run=server", "--set", values]
            command += ["--kubeconfig", file.name, "--namespace", "default"]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
            if (result.returncode == 0) != accepted or text not in result.stdout + result.stderr:
                sys.exit(f"{release} with {values}: expected {text!r}, got\n{result.stdout}{result.stderr}")


if __name__ == "__main__":
    main(*sys.argv[1:])
