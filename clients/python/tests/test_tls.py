"""TLS handshakes that one side rejects."""

import socket
import subprocess
from pathlib import Path

import pytest
from support import PATIENCE, Member, background, require

from tenure import Client, Unavailable, Untrusted

#: A call that retries for so long fails the test.
LONG = 10 * PATIENCE


@pytest.fixture
def tls_flags(member: Member, tmp_path: Path) -> list[str]:
    """The flags for a certificate that names `cluster.test`, and is signed by the CA in `good`."""
    command = Path(member.program).with_name("tenure")
    require(command.exists(), "the binary tenure beside tenured")
    for folder in ("good", "other"):
        subprocess.run(
            [command, "secure", "--hosts=m=cluster.test", f"--out={tmp_path / folder}"], check=True
        )
    files = tmp_path / "good" / "m"
    return [f"--cert-file={files}/server.crt", f"--key-file={files}/server.key"]


@pytest.fixture
def port(member: Member, tls_flags: list[str]) -> int:
    """The port of a member with that certificate."""
    member.start(*tls_flags, scheme="https")
    return member.members.ports[0]


def test_an_unknown_ca_is_reported_at_once(port, dns, tmp_path):
    dns[:] = ["::1", "127.0.0.1"]
    for user in ("", "app:example"):
        with Client(f"cluster.test:{port}", ca=tmp_path / "other/ca.crt", user=user, timeout=LONG) as db:
            for call in (
                lambda: db.kv.put("k", "v"),
                lambda: db.lock("job", wait=LONG).acquire(),
                lambda: db.election("e").run(print),
                lambda: next(db.election("e").observe()),
                lambda: db.resolve("web"),
            ):
                with pytest.raises(Untrusted, match=r"cluster\.test.*cannot verify the TLS certificate"):
                    background(call).result(PATIENCE)


def test_a_wrong_name_is_final_only_if_no_other_endpoint_is_left(port, dns, tmp_path, caplog):
    dns[:] = ["127.0.0.1"]
    ca = tmp_path / "good/ca.crt"
    wrong = f"wrong.cluster.test:{port}"
    with Client(wrong, ca=ca, timeout=LONG) as db, pytest.raises(Untrusted, match="mismatch"):
        background(db.kv.get, "k").result(PATIENCE)

    with Client([wrong, f"cluster.test.:{port}"], ca=ca, timeout=PATIENCE) as db:
        assert db.kv.get("k") is None

    caplog.set_level("DEBUG", "tenure")
    with socket.socket() as down:
        down.bind(("127.0.0.1", 0))
        endpoints = [wrong, f"127.0.0.1:{down.getsockname()[1]}"]
        with Client(endpoints, ca=ca, timeout=0.5) as db, pytest.raises(Unavailable) as failure:
            db.kv.get("k")
    assert not isinstance(failure.value, Untrusted)
    assert caplog.text.count("mismatch") <= 1


@pytest.mark.parametrize("problem", ["no certificate", "untrusted certificate", "clear text"])
def test_a_rejection_by_the_server_is_reported_at_once(
    member: Member, tls_flags: list[str], dns: list[str], tmp_path: Path, problem: str
) -> None:
    dns[:] = ["127.0.0.1"]
    files = {"ca": tmp_path / "good/ca.crt"}
    if problem == "untrusted certificate":
        files.update(cert=tmp_path / "other/root.crt", key=tmp_path / "other/root.key")
    if problem == "clear text":
        member.start()
    else:
        member.start(*tls_flags, "--client-cert-auth", f"--trusted-ca-file={files['ca']}", scheme="https")

    for user in ("", "app:example"):
        with Client(f"cluster.test:{member.members.ports[0]}", user=user, timeout=LONG, **files) as db:
            # The server's alert races with the request.
            writes = [lambda: db.kv.put("k", "v"), lambda: db.kv.put("k", "v" * 500_000)] * 10
            for call in (*writes, db.lock("job", wait=LONG).acquire, lambda: db.resolve("web")):
                with pytest.raises(Untrusted, match="TLS"):
                    background(call).result(PATIENCE)
