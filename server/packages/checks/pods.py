#!/usr/bin/env python3
"""Runs docs/operations/kubernetes.md, and the chart's part of docs/operations/recovery.md, on a real cluster.

It works in new namespaces of the given context, and deletes them. It needs kubectl, helm, curl, openssl
and tenure on the PATH, volumes for about twenty claims, and 40 minutes.
"""

import argparse
import collections
import contextlib
import itertools
import os
import re
import secrets
import shutil
import subprocess
import tempfile
import textwrap
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PAGES = "".join((ROOT / "docs/operations" / name).read_text() for name in ("kubernetes.md", "recovery.md"))
BLOCKS = [textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?) *```", PAGES, re.DOTALL)]
TIMEOUT_SECONDS = 600
HOLDERS = 10

#: So that a small machine has room for all pods.
SMALL = "--set resources.requests.cpu=100m"
FUNCTIONS = "\n".join(line for line in PAGES.splitlines() if line.startswith(("admin() ", "change() ")))
#: Runs a shell command in the application's image, with its certificate: pod NAME COMMAND.
POD = """pod() {
  sed -n '/^    spec:/,$p' application.yaml | sed -e "s/^    //; s|image: .*|image: $APP_IMAGE|" \\
    -e "s|command: .*|command: [sh, -c, '$2']|; /args: /d; /readinessProbe:/,/periodSeconds: /d" \\
    -e "1i apiVersion: v1\\nkind: Pod\\nmetadata: {name: $1}" | kubectl create -f -
  kubectl wait --for=condition=Ready --timeout=2m "pod/$1"
}"""
INSTALL = f'helm install tenure "$CHART" --set "image=$IMAGE" --set-string "tag=$TAG" {SMALL}'
#: Refuses pods without resources, as many namespaces do.
QUOTA = "kubectl create quota all --hard=requests.cpu=8,requests.memory=16Gi,limits.memory=32Gi"
BACKUP_CLAIM = """kubectl create -f - <<< '---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: backups},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}'"""

SETUP_LOG = "kubectl logs deployment/tenure-setup -c setup"
S3_SERVER = """kubectl run s3 "--image=$RCLONE_IMAGE" --image-pull-policy=IfNotPresent --port=9000 --expose \\
  --command -- sh -c 'mkdir /tmp/bucket; exec rclone serve s3 /tmp --addr=:9000 --auth-key=backups,made-up'
kubectl wait --for=condition=Ready --timeout=2m pod/s3"""
S3_LOGIN = "S3_ENDPOINT=http://s3:9000 S3_KEY_ID=backups S3_SECRET=made-up"


def page(text: str) -> str:
    """Return the first block of commands that contains `text`."""
    return next(block for block in BLOCKS if text in block)


class Namespace:
    """A shell whose kubectl and helm can reach only one context, and default to one namespace."""

    def __init__(self, arguments: argparse.Namespace, home: Path) -> None:
        self.home = home
        self.environment = os.environ | {
            "KUBECONFIG": str(home / "kubeconfig"),
            "NS": f"tenure-check-{secrets.token_hex(3)}",
            "CHART": str(arguments.chart.resolve()),
            "IMAGE": arguments.image,
            "TAG": arguments.tag,
            "APP_IMAGE": arguments.app_image,
            "RCLONE_IMAGE": arguments.rclone_image,
        }

        view = ["kubectl", "config", "view", "--minify", "--flatten", f"--context={arguments.context}"]
        (home / "kubeconfig").touch(0o600)
        (home / "kubeconfig").write_bytes(subprocess.check_output(view))
        for manifest in (ROOT / "examples/deploy").glob("*.yaml"):
            shutil.copy(manifest, home)

    def run(self, script: str, succeeds: bool = True) -> str:
        """Run a script, check its exit code, and return its output."""
        command = ["bash", "-euc", f"{FUNCTIONS}\n{POD}\n{script}"]
        result = subprocess.run(
            command,
            cwd=self.home,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        assert (result.returncode == 0) == succeeds, (
            f"{script}\nexit code {result.returncode}:\n{result.stdout}"
        )
        return result.stdout

    def wait(self, condition: str) -> str:
        """Repeat a command until it succeeds."""
        return self.run(f"until {condition}; do sleep 1; done")

    def upgrade(self, values: str) -> str:
        """Change values of the release, and return the notes."""
        return self.run(f'helm upgrade tenure "$CHART" --reuse-values --set {values}')

    def refuses(self, values: str, reason: str) -> None:
        """Check that the chart refuses an upgrade."""
        output = self.run(f'helm upgrade tenure "$CHART" --reuse-values --set {values}', succeeds=False)
        assert reason in output, output

    def wait_for_members(self, count: int = 3) -> None:
        """Wait until this many voters work, and all pods are up to date and ready."""
        self.run("kubectl rollout status statefulset tenure")
        self.wait(f"admin doctor | grep '{count} of {count} voters work'")


@contextlib.contextmanager
def namespace(arguments: argparse.Namespace) -> Iterator[Namespace]:
    """Create a namespace, and delete it afterwards."""
    with tempfile.TemporaryDirectory() as home:
        shell = Namespace(arguments, Path(home))
        shell.run('kubectl create namespace "$NS"; kubectl config set-context --current --namespace="$NS"')
        try:
            yield shell
        except Exception:
            print(
                shell.run(
                    "kubectl get pods; kubectl logs --tail=5 --prefix -l app.kubernetes.io/name || true"
                )
            )
            raise
        finally:
            shell.run('kubectl delete namespace "$NS" --wait=false')


def step(name: str) -> None:
    """Print the progress."""
    print(time.strftime("%H:%M:%S"), name, flush=True)


def set_up_clients(shell: Namespace) -> None:
    """Create the certificates, the administrator's pod and the application's user by hand."""
    shell.run(page("tenure secure --hosts"))
    shell.wait("kubectl get statefulset tenure | grep 3/3")
    shell.run(page("admin.yaml"))
    shell.run("admin user add app --no-password; admin grant app election app; admin grant app lock jobs/")
    shell.run("admin put precious yes")


@contextlib.contextmanager
def calling(shell: Namespace, event: str, tolerance: float) -> Iterator[None]:
    """Call the application ten times a second meanwhile, and check the share of failed requests."""
    call = "timeout 10 wget -qO /dev/null http://app && echo ok || echo failed"
    loop = f"until [ -e /tmp/stop ]; do ({call}) & sleep 0.1; done; wait; echo end"
    shell.run(f"kubectl exec witness -- sh -c 'rm -f /tmp/stop; ({loop}) > /tmp/calls 2>&1 &'")
    yield

    shell.run("kubectl exec witness -- touch /tmp/stop")
    shell.wait("kubectl exec witness -- grep -x end /tmp/calls")
    lines = shell.run("kubectl exec witness -- cat /tmp/calls").splitlines()
    failed = lines.count("failed")
    total = failed + lines.count("ok")
    errors = collections.Counter(line for line in lines if line not in ("ok", "failed", "end"))
    step(f"{event}: {failed} of {total} requests failed {dict(errors) or ''}")
    assert total > 0 and failed <= tolerance * total


def check_application(shell: Namespace, rollouts: int) -> None:
    """Roll the application out, while its leaders report their epochs to another pod."""
    step("rollouts of the application")
    shell.run("pod witness 'exec httpd -f -vv -p 8080 -h /tmp'")
    witness = shell.run("kubectl get pod witness -o jsonpath='{.status.podIP}'")
    report = f"while :; do wget -qO- http://{witness}:8080/$TENURE_EPOCH 2> /dev/null; sleep 0.1; done"
    edits = f"-e 's|exec httpd|{report} \\& exec httpd|' -e \"s|image: .*|image: $APP_IMAGE|\""
    shell.run(
        f"helm create app; rm -r app/templates/*; sed {edits} application.yaml > app/templates/all.yaml"
    )
    shell.run("helm install app ./app --wait")

    settled = "kubectl rollout status deployment app"
    settled += "; until [ $(kubectl get pods -l app=app -o name | wc -l) = 2 ]; do sleep 1; done"

    with calling(shell, f"{rollouts} rollouts", tolerance=0.01):
        for _ in range(rollouts):
            shell.run(page("rollout restart deployment") + settled)

    with calling(shell, "a mistyped image", tolerance=0):
        shell.run("kubectl set image deployment/app app=localhost/mistyped")
        shell.run("kubectl rollout status deployment app --timeout=30s", succeeds=False)
        shell.run(f"kubectl rollout undo deployment app; {settled}")

    with calling(shell, "the leader's eviction", tolerance=0.05):
        ask = "kubectl exec witness -- wget -qO- http://app"
        leader = shell.run(ask).strip()
        shell.run(page("eviction=").replace("tenure-2 tenure-1 tenure-0", leader) + settled)
        assert shell.run(ask).strip() != leader

    lines = re.findall(
        r"^(\S{26})\S*Z .*url:/(\d+)$", shell.run("kubectl logs --timestamps witness"), re.MULTILINE
    )
    reports = [(datetime.fromisoformat(when), int(epoch)) for when, epoch in lines]
    epochs = [epoch for _, epoch in reports]
    assert epochs == sorted(epochs), "two leaders worked at once"
    assert len(set(epochs)) > rollouts, epochs
    longest = max(later - earlier for (earlier, _), (later, _) in itertools.pairwise(reports))
    step(
        f"{len(set(epochs))} terms without overlap; at most {longest.total_seconds():.1f} s without a leader"
    )
    shell.run("kubectl delete --wait=false deployment/app pod/witness")


@contextlib.contextmanager
def holding_locks(shell: Namespace) -> Iterator[None]:
    """Check that holders keep their locks meanwhile."""
    hold = f"for n in $(seq {HOLDERS}); do (tenure lock jobs/$n -- sleep 9999; echo ended) \\& done; wait"
    shell.run(f"pod holders '{hold}'")
    count = f"[ $(admin ls locks | grep -c jobs/) = {HOLDERS} ]"
    shell.wait(count)
    yield

    shell.run(f"{count}; ! kubectl logs holders | grep ended")
    shell.run("kubectl delete pod holders --grace-period=1")


def check_maintenance(shell: Namespace) -> None:
    """Restart all members and replace one."""
    step("a rolling restart and a replaced volume")
    shell.run(page("eviction="))
    shell.wait_for_members()
    shell.run(page("member replace tenure-2"))
    shell.wait_for_members()


def check_refusals_and_repair(shell: Namespace) -> None:
    """Break one member and then all, and repair them as the chart says."""
    step("refused upgrades, and the repair of a cluster that is down")
    shell.refuses("members=5", "cannot change members from 3 to 5")
    shell.refuses("init=true", "already serves")
    shell.refuses(
        "restore.file=a.db,backup.claim=b", "have volumes (data-tenure-0 data-tenure-1 data-tenure-2)"
    )

    shell.upgrade("'flags={--unknown}'")
    ready = "[ $(kubectl get statefulset tenure -o jsonpath='{.status.readyReplicas}')x = %sx ]"
    shell.wait(ready % 2)
    shell.refuses("'flags={--log-level=info}'", "kubectl delete pod tenure-2")

    shell.run(
        "kubectl delete pod tenure-0 tenure-1 --wait=false; kubectl scale statefulset tenure --replicas=0"
    )
    shell.run("kubectl wait --for=delete --timeout=2m pod/tenure-{0,1,2}")
    shell.refuses("members=2", "could cost the quorum: tenure-0 is not ready")
    shell.run("kubectl scale statefulset tenure --replicas=3")
    shell.wait("kubectl get pod tenure-{0,1,2}")
    (remedy,) = re.findall(r"kubectl .* delete pod .*", shell.upgrade("'flags={--log-level=info}'"))
    shell.run(remedy)
    shell.wait_for_members()


def check_lost_volumes_and_survivor(shell: Namespace) -> None:
    """Lose two volumes, and continue from the third."""
    step("lost volumes, and the recovery from a survivor")
    shell.run("kubectl scale statefulset tenure --replicas=0; kubectl delete pvc data-tenure-{1,2}")
    shell.run(BACKUP_CLAIM)
    shell.run(page("survivor.yaml"))

    # Even three empty members found no cluster.
    shell.run(page("persistentVolumeReclaimPolicy").replace("Retain", "Delete") + "true")
    shell.run("kubectl scale statefulset tenure --replicas=3")
    for number in range(3):
        shell.wait(f"kubectl logs tenure-{number} | grep -c 'is waiting for its cluster' | grep -v '^[01]$'")
    shell.run("kubectl scale statefulset tenure --replicas=0; kubectl delete pvc data-tenure-{0,1,2}")

    values = "--set backup.claim=backups,clusterState"
    shell.run(page("restore.file=FILE").replace("FILE", "survivor.db").replace("--set clusterState", values))
    shell.run(page("restore.file=,"))
    shell.wait_for_members()
    assert shell.run("admin get precious").strip() == "yes"


def check_fresh_release(arguments: argparse.Namespace) -> None:
    """Install with certificates and users that are made by hand, and break the cluster."""
    with namespace(arguments) as shell:
        step("installation")
        shell.run(INSTALL)
        set_up_clients(shell)
        check_application(shell, arguments.rollouts)
        check_refusals_and_repair(shell)
        check_lost_volumes_and_survivor(shell)


def check_renewal(shell: Namespace) -> None:
    """Check that only a renewal changes certificates, and that a pod then has the new one."""
    read = "kubectl get secret {} -o jsonpath='{{.data}}'".format
    names = ("tenure-ca", "tenure-certificates", "tenure-backup-certificates", "app-certificates")
    before = [shell.run(read(name)) for name in names]
    shell.run("change 'users.app={lock jobs/,keys /app/}'")
    assert [shell.run(read(name)) for name in names] == before

    shell.run("change certificateRevision=2")
    assert [shell.run(read(name)) == old for name, old in zip(names, before, strict=True)] == [
        True,
        False,
        False,
        False,
    ]
    crt = "kubectl get secret app-certificates -o jsonpath='{.data.app\\.crt}' | base64 -d"
    shell.wait(f"kubectl exec holders -- cat /etc/tenure/app.crt | cmp - <({crt})")


def check_console(shell: Namespace) -> None:
    """Reach the console and the API through a port-forward."""
    step("the console through a port-forward")
    block = page("port-forward").replace("-export", "-export -passout pass:made-up")
    shell.run(f"""{block.replace(" 2379", " :2379 > forwarded 2>&1 &")}
        trap "kill $!" EXIT
        until port=$(grep -soP '127.0.0.1:\\K[0-9]+' forwarded); do sleep 1; done
        curl -fsS --cacert ca.crt --cert-type P12 --cert root.p12:made-up "https://localhost:$port/ui/"
        tenure user ls --endpoints "127.0.0.1:$port" --cacert ca.crt --cert root.crt --key root.key""")


def check_fourth_member(shell: Namespace) -> None:
    """Add a member, and remove it again."""
    step("a fourth member, which a lower number must not take away")
    shell.run("change members=4")
    shell.wait_for_members(4)
    shell.refuses("members=3", "tenure-3 still runs")

    step("a member that was removed by hand")
    remove, wait, *lower = page("member remove tenure-3").splitlines()
    shell.run(f"{remove}; {wait}")
    shell.run("kubectl delete pod -l app.kubernetes.io/name=tenure-setup")
    shell.wait(f"{SETUP_LOG} | grep 'tenure-3 was removed by hand'")
    assert "tenure-3" not in shell.run("admin member ls")
    shell.run("\n".join(lower))
    shell.wait_for_members(3)


def check_values(arguments: argparse.Namespace) -> None:
    """Follow the page from an empty namespace on, with the chart's certificates and users."""
    with namespace(arguments) as shell:
        step("installation under a quota")
        shell.run(QUOTA)
        shell.run(page("helm install tenure").replace("--wait ", f"{SMALL} --wait "))
        shell.run("kubectl rollout status deployment app")
        shell.run('helm get notes tenure | grep "^etcd\'s clients .* https://tenure.$NS.svc:2379"')
        shell.run(page("admin.yaml"))
        shell.run("admin user add mine --no-password; admin grant mine lock mine")
        check_console(shell)
        shell.run("change 'users.app={election app,lock jobs/},users.gone={lock a}'")

        with holding_locks(shell):
            step("a changed grant and a renewal")
            check_renewal(shell)
            shell.run("kubectl exec holders -- tenure put /app/key value")
            assert "election" not in shell.run("admin user show app")

            check_fourth_member(shell)

            step("a removed user, one that was made by hand, and refused upgrades")
            shell.run("change users.gone=false")
            assert shell.run("admin user ls").split()[-4:] == ["app", "mine", "root", "tenure-backup-job"]
            shell.run("kubectl get secret gone-certificates", succeeds=False)
            shell.upgrade("'users.mine={lock other}'")
            shell.wait(f"{SETUP_LOG} | grep 'stay unchanged: mine'")
            shell.run("kubectl rollout status deployment tenure-setup --timeout=5s", succeeds=False)
            shell.run("change users.mine=false; admin user show mine | grep lock/mine")
            shell.refuses("createCertificates=false", "would delete the secret")
            shell.refuses("fullnameOverride=other", "cannot rename the cluster")
            shell.run("kubectl delete secret tenure-ca")
            shell.refuses("certificateRevision=3", "a new CA would lock out the clients")


def check_dependency(arguments: argparse.Namespace) -> None:
    """Install as part of another chart, after an attempt that found no volume. Then lose everything."""
    with namespace(arguments) as shell:
        step("a repeated installation as a dependency")
        # This parent also defines templates such as `tenure.name`, which would replace the chart's.
        shell.run('helm create tenure; rm tenure/templates/deployment.yaml; cp -r "$CHART" tenure/charts')
        shell.run("sed -i 's/^name: .*/name: parent/' tenure/Chart.yaml")
        values = [
            "image=$IMAGE",
            "tag=$TAG",
            "fullnameOverride=store",
            "members=1",
            "createCertificates=true",
        ]
        values += ["users.app={lock a}", "resources.requests.cpu=100m"]
        values += [f"podSecurityContext.{field}=1000680000" for field in ("runAsUser", "fsGroup")]
        flags = " ".join(f'--set "tenure.{value}"' for value in values)
        install = (
            f"helm upgrade --install parent ./tenure {flags} --set tenure.podSecurityContext.runAsGroup=null"
        )
        output = shell.run(f"{install} --set tenure.storage.class=missing --timeout=5s", succeeds=False)
        assert "failed pre-install" in output, output
        shell.run(f"{install} --wait; kubectl get service parent store")
        assert "65532" not in shell.run("kubectl get pod store-0 -o jsonpath='{.spec.securityContext}'")

        step("an upgrade after the loss of the StatefulSet and its claims")
        shell.run("kubectl delete statefulset store; kubectl delete pvc data-store-0")
        shell.run(install)
        shell.wait("kubectl logs store-0 | grep 'is waiting for its cluster'")


def check_upgrade(arguments: argparse.Namespace) -> None:
    """Upgrade a release of the earlier chart and image with its values, and maintain it."""
    with namespace(arguments) as shell:
        step("upgrade from the earlier release")
        earlier = f'"{arguments.earlier_chart.resolve()}" --set "image=$IMAGE,tag={arguments.earlier_tag}"'
        shell.run(f"helm install tenure {earlier} {SMALL}")
        set_up_clients(shell)

        with holding_locks(shell):
            upgrade = page('--reuse-values --set-string "tag=').rstrip()
            shell.run(f"{upgrade} --set 'flags={{--max-feature-level=10}}'")
            shell.run("kubectl get pod tenure-0 -o yaml | grep max-feature-level=10; change 'flags={}'")
            shell.wait_for_members()
            # A cluster for tests may have only one node.
            shell.wait("! admin doctor --strict | grep -E '^[a-z]+ \\[' | grep -v shared-node")
            shell.run("kubectl get pod tenure-0 -o yaml | grep cluster-state=wait")
            check_maintenance(shell)
        assert shell.run("admin get precious").strip() == "yes"


def check_unchanged_values(arguments: argparse.Namespace) -> None:
    """Upgrade the earlier chart with its users and certificates: first the chart, and then the image."""
    with namespace(arguments) as shell:
        step("upgrade of the earlier chart with unchanged values")
        earlier = f'CHART="{arguments.earlier_chart.resolve()}" TAG={arguments.earlier_tag}'
        install = page("helm install tenure").splitlines()[:-1]
        shell.run("\n".join([earlier, *install]).replace("--wait ", f"{SMALL} --wait --wait-for-jobs "))
        shell.run(f"{earlier}; change 'users.app={{lock jobs/}}'")
        shell.run(page("admin.yaml"))
        shell.wait("admin user show app | grep lock/jobs")
        secret = "kubectl get secret app-certificates -o jsonpath='{.data}'"
        before = shell.run(secret)

        with holding_locks(shell):
            shell.run('helm upgrade tenure "$CHART" --reuse-values --wait --wait-for-jobs')
            shell.run(page('--reuse-values --set-string "tag='))
            shell.wait_for_members()
        assert shell.run(secret) == before
        check_console(shell)


def check_failed_upgrade(arguments: argparse.Namespace) -> None:
    """Lose the quorum by forcing a lower number of members, and take that back."""
    with namespace(arguments) as shell:
        step("a failed upgrade does not undo its repair")
        shell.run(f"{INSTALL} --set createCertificates=true,members=2 --wait")
        shell.run(page("admin.yaml"))
        shell.refuses("members=1", "tenure-1 still runs")
        shell.upgrade("members=1,repairRevision=2")
        shell.wait(f"{SETUP_LOG} | grep retrying")

        shell.run("change members=2")
        shell.wait_for_members(2)


def check_copies(arguments: argparse.Namespace) -> None:
    """Copy a backup to an S3 server, lose all volumes, and restore the copy."""
    with namespace(arguments) as shell:
        step("a backup to an S3 server")
        shell.run(f"{INSTALL} --set createCertificates=true,members=1 --wait; {S3_SERVER}")
        shell.run(page("admin.yaml"))
        shell.run("admin put precious yes")
        configure = page("backup-storage").replace("rclone/rclone", arguments.rclone_image)
        shell.run(f"{S3_LOGIN}; {configure.replace('BUCKET', 'bucket')}")
        shell.run("kubectl create job copied --from=cronjob/tenure-backup")
        shell.run("kubectl wait --for=condition=complete --timeout=5m job/copied")
        (file,) = re.findall(r"saved /backups/(\S+)", shell.run("kubectl logs job/copied -c backup"))

        step("a copy that fails")
        shell.run("change backup.copy.command=exit\\ 1; kubectl create job lost --from=cronjob/tenure-backup")
        shell.wait("kubectl logs job/lost -c backup | grep 'copy-command failed'")
        shell.run("kubectl delete job lost")

        step("the restore of the copy")
        shell.run("admin put precious no")
        shell.run("kubectl scale statefulset tenure --replicas=0; kubectl delete pvc data-tenure-0")
        shell.run(page("restore.command=rclone").replace("FILE", file).replace("BUCKET", "bucket"))
        shell.run(page("restore.file=,"))
        assert shell.run("admin get precious").strip() == "yes"


def check_reverts(shell: Namespace, template: str) -> None:
    """Add a user and revert that without pruning, also while the cluster is down."""
    step("reverts under helm template")
    applied = "kubectl rollout status deployment tenure-setup"
    guest = f"{template} --set 'users.guest={{keys /secret/}}'"
    for _ in range(2):
        shell.run(f"{guest} | kubectl apply -f -; {applied}; admin user show guest")
        shell.run(f"{template} | kubectl apply -f -; {applied}")
        assert "guest" not in shell.run("admin user ls")

    shell.run("kubectl scale statefulset tenure --replicas=0")
    shell.run("kubectl wait --for=delete --timeout=2m pod/tenure-{0,1,2}")
    shell.run(f"{guest} --show-only templates/setup.yaml | kubectl apply -f -")
    shell.wait(f"{SETUP_LOG} | grep retrying")
    shell.run(f"{template} | kubectl apply -f -; {applied}")
    assert "guest" not in shell.run(f"{SETUP_LOG}; admin user ls")
    shell.run("[ $(kubectl get pods -l app.kubernetes.io/name=tenure-setup -o name | wc -l) = 1 ]")


def check_template(arguments: argparse.Namespace) -> None:
    """Install with `helm template`, and with one certificate as cert-manager would write it."""
    with namespace(arguments) as shell:
        step("helm template with one shared certificate")
        names = ",".join(f"tenure-{number}.tenure-members.$NS.svc" for number in range(3))
        shell.run(f'tenure secure --hosts "m=tenure-members.$NS.svc" --names "{names}"')
        files = (
            "ca.crt=tenure-secure/ca.crt",
            "tls.crt=tenure-secure/m/server.crt",
            "tls.key=tenure-secure/m/server.key",
        )
        shell.run("kubectl create secret generic tenure-certificates --from-file=" + ",".join(files))

        values = f'--set "image=$IMAGE,certificateFormat=kubernetes" --set-string "tag=$TAG" {SMALL}'
        template = f'helm template tenure "$CHART" {values}'
        shell.run(f"{template} --set init=true | kubectl apply -f -")
        shell.run("kubectl wait --for=condition=complete --timeout=5m job/tenure-init")
        shell.run(f"{template} | kubectl apply -f -; kubectl rollout status statefulset tenure")

        # Without users, the chart needs no certificate of root.
        shell.run("kubectl rollout status deployment tenure-setup")
        root = "tenure-secure/ca.crt,tls.crt=tenure-secure/root.crt,tls.key=tenure-secure/root.key"
        shell.run(f"kubectl create secret generic tenure-backup-certificates --from-file={root}")
        shell.run(page("admin.yaml").replace('sed "', 'sed "s|/root\\.|/tls.|; '))
        shell.wait_for_members()
        check_reverts(shell, template)


CHECKS = {
    "values": check_values,
    "dependency": check_dependency,
    "fresh": check_fresh_release,
    "upgrade": check_upgrade,
    "unchanged": check_unchanged_values,
    "failed": check_failed_upgrade,
    "copies": check_copies,
    "template": check_template,
}


def main() -> None:
    """Run the checks."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--context", required=True, help="the cluster, by its name in the kubeconfig")
    parser.add_argument("--chart", required=True, type=Path)
    parser.add_argument("--image", required=True, help="without a tag")
    parser.add_argument("--tag", required=True)
    parser.add_argument("--app-image", required=True, help="busybox with tenure, as on the page")
    parser.add_argument("--rclone-image", default="rclone/rclone", help="with /bin/sh")
    parser.add_argument("--earlier-chart", required=True, type=Path, help="that of the latest release")
    parser.add_argument("--earlier-tag", required=True)
    parser.add_argument("--rollouts", type=int, default=10)
    parser.add_argument("--only", nargs="+", choices=CHECKS, default=list(CHECKS))
    arguments = parser.parse_args()

    for name in arguments.only:
        CHECKS[name](arguments)
    step("all checks passed")


if __name__ == "__main__":
    main()
