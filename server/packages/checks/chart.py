"""Tests which values the Helm chart refuses, also in an upgrade: chart.py HELM CHART."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

INSTALLED_ARGS = ["--name=a", "--initial-cluster=a=https://a:1,b=https://b:1,c=https://c:1"]

#: Group and version, and name in URLs, of the kinds that `lookup` reads.
KINDS = {
    "StatefulSet": ("apps/v1", "statefulsets"),
    "Job": ("batch/v1", "jobs"),
    "PersistentVolumeClaim": ("v1", "persistentvolumeclaims"),
}

#: Three members, scaled down to none.
STOPPED = {
    "spec": {
        "replicas": 0,
        "template": {"spec": {"containers": [{"name": "tenured", "args": INSTALLED_ARGS}]}},
    },
}


def running(ready: int) -> Mapping[str, object]:
    """Return a StatefulSet of three members, of which some are ready."""
    return {"spec": {**STOPPED["spec"], "replicas": 3}, "status": {"readyReplicas": ready} if ready else {}}


#: Kind, name and fields of the objects in the namespace. Each release is in another state.
OBJECTS: list[tuple[str, str, Mapping[str, object]]] = [
    ("StatefulSet", "installed", STOPPED),
    ("StatefulSet", "healthy", running(3)),
    ("StatefulSet", "degraded", running(2)),
    ("StatefulSet", "down", running(0)),
    ("PersistentVolumeClaim", "data-uninstalled-0", {}),
    ("PersistentVolumeClaim", "data-uninstalled-4", {}),
    ("StatefulSet", "restoring", STOPPED),
    ("PersistentVolumeClaim", "data-restoring-0", {}),
    ("Job", "restoring-restore", {"status": {"active": 1}}),
    ("StatefulSet", "restored", STOPPED),
    ("PersistentVolumeClaim", "data-restored-0", {}),
    ("Job", "restored-restore", {"status": {"succeeded": 1}}),
]

RESTORE = "restore.file=a.db,backup.claim=b,clusterState=existing"

#: Release, values, whether helm accepts them, and a text in its output.
CASES = [
    ("fresh", "members=5", True, "replicas: 5"),
    ("fresh", "members=0", False, "members must be between 1 and 9, got 0"),
    ("fresh", "members=three", False, "members must be between 1 and 9, got three"),
    ("fresh", "clusterState=old", False, "clusterState must be new or existing"),
    ("fresh", "flags={--log-outputs=/a: #b}", True, '- "--log-outputs=/a: #b"'),
    ("fresh", "env[0].name=PRIORITY,env[0].value=high", True, "- name: PRIORITY"),
    ("fresh", "backup=null,restore=null,history=null,clusterState=null", True, "cluster-state=new"),
    ("fresh", "backup.schedule=@daily", False, "backup.claim must name"),
    ("fresh", "backup.schedule=@daily,backup.claim=b,backup.keep=0", False, "backup.keep must be"),
    ("fresh", "backup.schedule=@daily,backup.claim=b,backup.keep=7", True, "--keep=7"),
    ("fresh", "tag=7,history=0,repairRevision=,global.a=b,unknown=1,podMonitor=null", True, "tenure:7"),
    ("fresh", "storage.size=16GB", False, "storage.size"),
    ("fresh", "imagePullSecrets={login}", False, "imagePullSecrets"),
    ("fresh", "nodeSelector.fast=true", False, "nodeSelector"),
    ("fresh", "podMonitor.enable=true", False, "podMonitor"),
    ("fresh", "podMonitor.enabled=true", True, "replacement: tenure/default/fresh"),
    ("fresh", "podMonitor.enabled=true,podMonitor.labels.release=stack", True, "release: stack"),
    ("fresh", "annotations.owner=ops", True, "owner: ops"),
    ("fresh", "serviceAnnotations.owner=ops", True, "owner: ops"),
    ("installed", "members=3", True, "replicas: 3"),
    ("installed", "members=4", False, "cannot change members from 3 to 4"),
    ("installed", "members=5,clusterState=existing", False, "cannot change members from 3 to 5"),
    ("installed", "members=1,clusterState=existing", False, "cannot change members from 3 to 1"),
    ("installed", "members=4,clusterState=existing", True, "--initial-cluster-state=existing"),
    ("installed", "members=2,clusterState=existing", True, "replicas: 2"),
    ("fresh", "updateStrategy=Recreate", False, "updateStrategy must be"),
    ("fresh", "oneMemberPerNode=true", True, "podAntiAffinity"),
    ("healthy", "updateStrategy=null,repairRevision=null,oneMemberPerNode=null", True, "RollingUpdate"),
    ("healthy", "members=4,clusterState=existing", True, "replicas: 4"),
    ("degraded", "tag=next", False, "only 2 of 3 members are ready"),
    ("degraded", "updateStrategy=null,repairRevision=null", False, "--set repairRevision=1"),
    ("degraded", "members=4,clusterState=existing", False, "only 2 of 3 members are ready"),
    ("degraded", "repairRevision=1", True, "replicas: 3"),
    ("degraded", "repairRevision=7", False, "only 2 of 3 members are ready"),
    ("degraded", "updateStrategy=OnDelete", True, "type: OnDelete"),
    ("degraded", "members=2,clusterState=existing", True, "replicas: 2"),
    ("down", "tag=next", True, "replicas: 3"),
    ("fresh", RESTORE, True, "replicas: 0"),
    ("fresh", RESTORE, True, "helm.sh/resource-policy: keep"),
    ("fresh", f"{RESTORE},backup.schedule=@daily", True, "suspend: true"),
    ("fresh", f"{RESTORE},restore.file=/backups/b.db", True, '- "/backups/b.db"'),
    ("fresh", f"{RESTORE},backup.claim=", False, "backup.claim must name"),
    ("fresh", f"{RESTORE},clusterState=new", False, "a restore needs clusterState=existing"),
    ("installed", f"{RESTORE},members=5", True, "kind: Job"),
    ("uninstalled", RESTORE, False, "have volumes (data-uninstalled-0 data-uninstalled-4)"),
    ("restoring", RESTORE, True, "replicas: 0"),
    ("restoring", "clusterState=existing", False, "the restore has not succeeded"),
    ("restored", "clusterState=new", False, "a restore needs clusterState=existing"),
    ("restored", "clusterState=existing", True, "replicas: 3"),
]


def find(path: str) -> object:
    """Return what the Kubernetes API has at a path: a list of kinds, an object, or None."""
    for kind, (version, plural) in KINDS.items():
        root = "/api/v1" if version == "v1" else f"/apis/{version}"
        if path == root:
            resource = {"name": plural, "kind": kind, "namespaced": True}
            return {"groupVersion": version, "resources": [resource]}

        for object_kind, name, fields in OBJECTS:
            if object_kind == kind and path == f"{root}/namespaces/default/{plural}/{name}":
                return {"apiVersion": version, "kind": kind, **fields}
    return None


class ApiHandler(BaseHTTPRequestHandler):
    """Serves `OBJECTS`."""

    def do_GET(self) -> None:
        """Send the object at the requested path."""
        found = find(self.path.partition("?")[0])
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
