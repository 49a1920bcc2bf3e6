"""Tests what the Helm chart renders and refuses without a cluster: chart.py HELM CHART.

pods.py tests the rules that depend on an installed release.
"""

import subprocess
import sys
import tempfile

RESTORE = "restore.file=a.db,backup.claim=b"
DIGEST = "sha256:" + "0" * 64
BACKUP = "backup.schedule=@daily,backup.claim=b"
COPY = "backup.schedule=@daily,backup.copy.image=tool,backup.copy.command=send $(date) $$"
FETCH = "restore.file=a.db,backup.copy.image=tool,restore.command=fetch"
USER = "users.app={lock jobs/,keys /a --read}"
NO_IDS = ",".join(f"podSecurityContext.{field}=null" for field in ("runAsUser", "runAsGroup", "fsGroup"))

#: Values, whether helm accepts them, and a text in its output. A text after `!` must be missing.
CASES = [
    ("members=5", True, "replicas: 5"),
    ("members=0", False, "members must be between 1 and 9, got 0"),
    ("members=three", False, "members must be between 1 and 9, got three"),
    ("clusterState=old", False, "clusterState must be wait, new or existing"),
    ("clusterState=new", True, "cluster-state=new"),
    ("members=3", True, "cluster-state=wait"),
    ("members=3", True, "!kind: Job"),
    ("init=true", True, "replicas: 0"),
    ("init=true", True, '"/usr/local/bin/tenure", "init"'),
    ("init=true", True, "compare-options: IgnoreExtraneous"),
    ("init=true", True, "!helm.sh/hook"),
    (f"init=true,{RESTORE}", False, "cannot be combined with restore.file"),
    ("flags={}", True, '!- ""'),
    ("flags={--log-outputs=/a: #b}", True, '- "--log-outputs=/a: #b"'),
    ("env[0].name=PRIORITY,env[0].value=high", True, "- name: PRIORITY"),
    ("backup=null,restore=null,history=null,clusterState=null,init=null", True, "cluster-state=wait"),
    ("backup.schedule=@daily", False, "backup.claim must name"),
    (f"{BACKUP},backup.keep=0", False, "backup.keep must be"),
    (f"{BACKUP},backup.keep=7", True, "--keep=7"),
    (BACKUP, True, "!--copy-command"),
    (COPY, True, '"--copy-command=send $$(date) $$$$"'),
    (COPY, True, "image: tool\n"),
    (COPY, True, "!claimName"),
    (f"{COPY},backup.claim=b", True, 'claimName: "b"'),
    (f"{COPY},backup.copy.secret=login", True, 'name: "login"'),
    (f"{COPY},backup.copy.image=", False, "backup.copy.image must name"),
    (f"{BACKUP},backup.copy.program=send", False, "program"),
    (f"{BACKUP},backup.copy=null", True, 'claimName: "b"'),
    (FETCH, True, '["/bin/sh", "-c", "fetch", "sh", "/backups/a.db"]'),
    (f"{FETCH},backup.claim=b", True, '!claimName: "b"'),
    (f"{FETCH},backup=null", False, "backup.copy.image must name"),
    (f"{FETCH},restore.file=,init=true", True, "!fetch"),
    ("tag=7,history=0,repairRevision=,global.a=b,unknown=1,podMonitor=null", True, "tenure:7\n"),
    ("tag: 20270103", True, "tenure:20270103\n"),
    ("tag: 0.7", True, "tenure:0.7\n"),
    (f"tag={DIGEST}", True, f"tenure@{DIGEST}\n"),
    (f"tag=0.7.0@{DIGEST}", True, f"tenure:0.7.0@{DIGEST}\n"),
    (f"image=a/b@{DIGEST}", True, f"a/b@{DIGEST}\n"),
    ("certificateFormat=null", True, "--peer-key-file=/etc/tenure/$(POD_NAME).key"),
    ("certificateFormat=kubernetes", True, "--peer-key-file=/etc/tenure/tls.key"),
    (f"certificateFormat=kubernetes,{BACKUP}", True, "--cert=/etc/tenure/tls.crt"),
    ("certificateFormat=pem", False, "certificateFormat"),
    ("storage.size=16GB", False, "storage.size"),
    ("imagePullSecrets={login}", False, "imagePullSecrets"),
    ("nodeSelector.fast=true", False, "nodeSelector"),
    ("podMonitor.enable=true", False, "podMonitor"),
    ("podMonitor.enabled=true", True, "replacement: tenure/default/fresh"),
    ("podMonitor.enabled=true,podMonitor.labels.release=stack", True, "release: stack"),
    ("annotations.owner=ops", True, "owner: ops"),
    ("serviceAnnotations.owner=ops", True, "owner: ops"),
    ("updateStrategy=Recreate", False, "updateStrategy must be"),
    ("updateStrategy=null,repairRevision=null,oneMemberPerNode=null", True, "RollingUpdate"),
    ("oneMemberPerNode=true", True, "podAntiAffinity"),
    ("members=3", True, "nodeTaintsPolicy: Honor"),
    (f"{NO_IDS},{BACKUP},{USER}", True, "!65532"),
    (f"{NO_IDS},init=true", True, "!65532"),
    ("podSecurityContext=null", True, "fsGroup: 65532"),
    ("init=true,podAnnotations.linkerd\\.io/inject=enabled", True, "linkerd.io/inject: disabled"),
    (BACKUP, True, 'sidecar.istio.io/nativeSidecar: "true"'),
    ("podLabels.app\\.kubernetes\\.io/name=mine", True, "!mine"),
    (f"fullnameOverride=own,{BACKUP},{USER}", True, "!fresh-"),
    ("fullnameOverride=own,init=true,podMonitor.enabled=true", True, "!name: fresh"),
    ("fullnameOverride=Own", False, "fullnameOverride"),
    ("createCertificates=true", False, "cannot keep its CA under `helm template`"),
    (USER, True, r'"--users={\"app\":[\"lock jobs/\",\"keys /a --read\"]}"'),
    ("users.app={lock $(a)}", True, "lock $$(a)"),
    (USER, True, "type: Recreate"),
    (USER, True, "!kind: Job"),
    (USER, True, "optional: false"),
    (USER, True, "memory: 32Mi"),
    (f"{USER},setupResources.requests.cpu=1", True, "!memory: 32Mi"),
    (f"{USER},members=4", True, "--member=fresh-3=https://fresh-3.fresh-members.default.svc:2380"),
    ("users=null", True, '"--users={}"'),
    ("users=null", True, "optional: true"),
    ("users=null", True, "!--member="),
    (f"{USER},certificateFormat=kubernetes", True, "--cert=/etc/tenure/tls.crt"),
    (f"{USER},init=true", True, "!replicas: 1"),
    ("users.app=null", True, '"--users={}"'),
    ("users.app=false", True, '"--users={}"'),
    ("users.app=true", False, "users"),
    ("users: {}", True, "--member="),
    ("users.app={locks jobs/}", False, "users"),
    ("users.App={lock a}", False, "users"),
    ("users.root={lock a}", False, "users cannot have the name root"),
    ("users.tenure-member={lock a}", False, "users cannot have the name tenure-member"),
    ("users.app={role root}", False, "users"),
    (f"{BACKUP},{USER}", True, 'secretName: "tenure-backup-certificates"'),
    (f"{BACKUP},users.saver={{role tenure:backup}}", True, "--cert=/etc/tenure/saver.crt"),
    (f"{BACKUP},users.saver={{role tenure:backup}}", True, 'secretName: "saver-certificates"'),
    ("members=3", True, "fieldPath: spec.nodeName"),
    (RESTORE, True, "!--rehearsal"),
    (f"{RESTORE},restore.rehearsal=true", True, "- --rehearsal"),
    (RESTORE, True, "replicas: 0"),
    (RESTORE, True, "helm.sh/resource-policy: keep"),
    (f"{RESTORE},clusterState=existing", True, "cluster-state=existing"),
    (f"{RESTORE},backup.schedule=@daily", True, "suspend: true"),
    (f"{RESTORE},restore.file=/backups/b.db", True, '- "/backups/b.db"'),
    (f"{RESTORE},restore.replaces=1f", True, "- --replaces=1f"),
    (f"{RESTORE},backup.claim=", False, "backup.claim must name"),
    (f"{RESTORE},clusterState=new", False, "a restore needs clusterState=wait"),
]
# Names of releases, with a text of the output or the error.
RELEASES = [
    ("1st", "must start with a letter"),
    ("my.release", "must start with a letter"),
    ("a" * 53, "at most 52"),
    ("a" * 52, f"name: {'a' * 45}-backup"),
]


def main(helm: str, chart: str) -> None:
    """Render the chart for each case. Values without `=` are the content of a file."""
    for values, is_accepted, text in CASES:
        with tempfile.NamedTemporaryFile("w") as file:
            file.write(values)
            file.flush()
            command = [helm, "template", "fresh", chart, "--namespace", "default"]
            command += ["--set", values] if "=" in values else ["--values", file.name]
            result = subprocess.run(command, capture_output=True, text=True, check=False)

        output = result.stdout + result.stderr
        is_as_expected = (text.removeprefix("!") in output) != text.startswith("!")
        if (result.returncode == 0) != is_accepted or not is_as_expected:
            sys.exit(f"with {values}: expected {text!r}, got\n{output}")

    for release, text in RELEASES:
        command = [helm, "template", release, chart, "--set", BACKUP]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if text not in result.stdout + result.stderr:
            sys.exit(f"for the release {release}: expected {text!r}, got\n{result.stdout}{result.stderr}")


if __name__ == "__main__":
    main(*sys.argv[1:])
