"""Outages, proxies, TLS, authentication, and the streams that must survive them."""

import asyncio
import contextlib
import shutil
import subprocess
from base64 import b64encode
from pathlib import Path

import pytest
from support import PATIENCE, Member, background, eventually, is_free, post, require

from tenure import (
    Client,
    Compacted,
    OutcomeUnknown,
    Put,
    Refused,
    Unavailable,
    aio,
)


def take(feed):
    return background(next, feed).result(PATIENCE)


def test_run_survives_an_outage_and_reports_each_state(proxy, name):
    states = []
    epochs = []
    with Client(proxy.endpoint, ttl=3, timeout=1) as db:
        db.on_state(states.append)
        background(db.election(name).run, lambda term: (epochs.append(term.epoch), term.lost.wait()))
        eventually(lambda: epochs)

        proxy.hold_requests = "/"
        eventually(lambda: len({data for data in proxy.held if b"/sessions/open" in data}) > 1)
        assert states[-3:] == ["connected", "suspended", "lost"]
        proxy.hold_requests = ()
        eventually(lambda: len(epochs) > 1 and states[-1] == "connected")


def test_streams_leave_a_frozen_member(proxy, endpoints, other, name):
    with Client([proxy.endpoint, *endpoints.split(",")], ordered_endpoints=True) as db:
        changes = db.kv.watch(name)
        events = db.election(name).observe()
        resolver = db.resolve(name)
        assert take(events).kind == "vacant"

        proxy.hold_responses = "/"
        with other.election(name).lead(), other.register(name, port=1):
            other.kv.put(name, "after")
            assert (take(changes).pair.text, take(events).kind) == ("after", "started")
            eventually(lambda: resolver.all)


def test_a_watch_starts_when_it_is_created(db, other, name):
    async def main():
        async with aio.Client() as client, aio.Client() as writer:
            for number in range(10):
                feed = client.kv.watch(name)
                await writer.kv.put(name, str(number))
                assert (await asyncio.wait_for(feed.__anext__(), PATIENCE)).pair.text == str(number)

    changes = db.kv.watch(name)
    other.kv.put(name, "first")
    asyncio.run(main())
    assert take(changes).pair.text == "first"


def test_an_idle_watch_survives_a_compaction(proxy, other, name):
    with Client(proxy.endpoint) as db:
        changes = db.kv.watch(name)
        eventually(lambda: b"created" in proxy.responses)
        revision = max(other.kv.put(f"{name}/other", "") for _ in range(3))
        post("/v3/kv/compaction", revision=revision)
        proxy.responses = b""
        eventually(lambda: b"revision" in proxy.responses)

        proxy.cut()
        other.kv.put(name, "after")
        assert take(changes).pair.text == "after"


def test_list_reads_one_revision_and_returns_it(proxy, other, name):
    for start in range(0, 1200, 100):
        other.kv.txn(then=[Put(f"{name}/{number:04}", "old") for number in range(start, start + 100)])

    proxy.hold_responses = "/v3/kv/range"
    with Client(proxy.endpoint) as db:
        listing = background(db.kv.list, name)
        eventually(lambda: proxy.held)
        other.kv.put(f"{name}/1199", "new")
        proxy.hold_responses = ()

        pairs = listing.result(PATIENCE)
        assert [pair.text for pair in pairs] == ["old"] * 1200
        assert take(db.kv.watch(name, prefix=True, revision=pairs.revision)).pair.text == "new"


def test_after_lost_history_an_observer_continues_and_a_watch_fails(member):
    member.start_empty()
    with Client(member.endpoint) as db, Client(member.endpoint) as other:
        for _ in range(10):
            db.election("e").lead().stand().resign()
        events = db.election("e").observe()
        changes = db.kv.watch("k")
        assert take(events).epoch == 10

        member.start_empty()
        with other.election("e").lead(id="new"):
            assert eventually(lambda: take(events).leader).id == "new"
        with pytest.raises(Compacted):
            take(changes)


def test_the_watch_of_a_limited_user_survives_an_invalid_auth_token(member):
    member.start("--bcrypt-cost=4")
    for user in ("root", "app"):
        post("/v3/auth/user/add", member.endpoint, name=user, password="example")
        post("/v3/auth/role/add", member.endpoint, name=user)
        post("/v3/auth/user/grant", member.endpoint, user=user, role=user)
    permission = {"permType": "READWRITE", "key": b64encode(b"k").decode()}
    post("/v3/auth/role/grant", member.endpoint, name="app", perm=permission)
    post("/v3/auth/enable", member.endpoint)

    with (
        Client(member.endpoint, user="app:example") as db,
        Client(member.endpoint, user="root:example") as root,
    ):
        changes = db.kv.watch("k")
        member.kill()
        db._client._scopes.pin.timeline.token = "expired.1"
        member.start()
        root.kv.put("k", "after")
        assert take(changes).pair.text == "after"
        with pytest.raises(Refused, match="permission denied"):
            take(db.kv.watch("secret"))


def test_a_holder_with_password_and_certificate_outlasts_enabling_authentication(
    member: Member, tmp_path: Path
) -> None:
    command = Path(member.program).with_name("tenure")
    require(command.exists(), "the binary tenure beside tenured")
    out = tmp_path / "secure"
    subprocess.run([command, "secure", "--hosts=m=127.0.0.1", "--users=machine", f"--out={out}"], check=True)
    flags = [f"--cert-file={out}/m/server.crt", f"--key-file={out}/m/server.key", "--bcrypt-cost=4"]
    member.start(*flags, f"--trusted-ca-file={out}/ca.crt", "--client-cert-auth", scheme="https")
    ca, cert, key = out / "ca.crt", out / "machine.crt", out / "machine.key"

    def administer(line: str) -> None:
        access = [f"--endpoints={member.endpoint}", f"--cacert={ca}", f"--cert={cert}", f"--key={key}"]
        subprocess.run([command, *access, *line.split()], check=True)

    for line in ("user add root:example --role root", "user add app:example", "grant app lock job"):
        administer(line)

    with Client(member.endpoint, user="app:example", ca=ca, cert=cert, key=key) as db:
        with db.lock("job"):
            administer("auth enable")
            assert not is_free(db, "job")
        assert is_free(db, "job")


def test_a_ca_means_tls_and_renewed_certificates_are_used(member, tmp_path):
    command = Path(member.program).with_name("tenure")
    require(command.exists(), "the binary tenure beside tenured")
    good = tmp_path / "good"
    used = tmp_path / "used"
    for folder in (good, used):
        subprocess.run([command, "secure", "--hosts=127.0.0.1", f"--out={folder}"], check=True)
    flags = [f"--cert-file={good}/127.0.0.1/server.crt", f"--key-file={good}/127.0.0.1/server.key"]
    member.start(*flags, f"--trusted-ca-file={good}/ca.crt", "--client-cert-auth", scheme="https")

    # The CA that matters follows another one without a newline.
    joined = tmp_path / "joined.crt"
    joined.write_text("".join((folder / "ca.crt").read_text().rstrip() for folder in (used, good)))
    files = {"ca": joined, "cert": used / "root.crt", "key": used / "root.key"}
    with Client(member.endpoint, timeout=2, **files) as db:
        with pytest.raises((Unavailable, OutcomeUnknown)):
            db.kv.get("k")
        shutil.copytree(good, used, dirs_exist_ok=True)
        assert db.kv.get("k") is None


def test_a_lock_survives_the_renewal_of_its_certificate(member, tmp_path):
    command = Path(member.program).with_name("tenure")
    require(command.exists(), "the binary tenure beside tenured")
    old = tmp_path / "old"
    new = tmp_path / "new"
    for folder in (old, new):
        subprocess.run([command, "secure", "--hosts=127.0.0.1", f"--out={folder}"], check=True)
    flags = [f"--cert-file={old}/127.0.0.1/server.crt", f"--key-file={old}/127.0.0.1/server.key"]
    member.start(*flags, f"--trusted-ca-file={old}/ca.crt", scheme="https")

    def reconnect(ca):
        member.kill()
        member.start(*flags, f"--trusted-ca-file={ca}/ca.crt", scheme="https")
        db.kv.get("k")

    files = {"ca": old / "ca.crt", "cert": old / "root.crt", "key": old / "root.key"}
    with Client(member.endpoint, ttl=60, **files) as db, db.lock("stock") as held:
        # Halfway through the renewal, the key does not match the certificate.
        shutil.copy(new / "root.crt", old)
        reconnect(old)
        held.kv.put("k", "1")

        shutil.copy(new / "root.key", old)
        reconnect(new)
        held.kv.put("k", "2")


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (b'HTTP/1.0 200 OK\r\n\r\n{"header":{}}', None),
        (b'HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\n{"header":{}}', None),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
            b'1;a\r\n{\r\nc\r\n"header":{}}\r\n0\r\nA: b\r\n\r\n',
            None,
        ),
        (b'HTTP/1.1 200 OK\r\n\r\n{"status": "maintenance"}', OutcomeUnknown),
        (b"HTTP/1.1 413 Too Large\r\n\r\n<html>too large</html>", Refused),
        (b'HTTP/1.1 502 Bad Gateway\r\n\r\n{"message": "no upstream"}', OutcomeUnknown),
        (b"HTTP/1.1 200 OK\r\n\r\n<html>welcome</html>", OutcomeUnknown),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n-1\r\n", OutcomeUnknown),
        (b"SSH-2.0\r\n\r\n", OutcomeUnknown),
        (b'HTTP/1.1 200 OK\r\n\r\n{"result": "ok"}', OutcomeUnknown),
        (b'HTTP/1.1 200 OK\r\n\r\n{"header": {"cluster_id": {}}}', OutcomeUnknown),
        (b'HTTP/1.1 200 OK\r\n\r\n{"header": {"revision": 1e999}}', OutcomeUnknown),
        (b'HTTP/1.1 403 Forbidden\r\n\r\n{"code": 7, "details": {"rule": 1}}', Refused),
        pytest.param(b"HTTP/1.1 403 Forbidden\r\n\r\n" + b"[" * 2000, Refused, id="deep nesting"),
    ],
)
def test_responses_of_proxies(response, error):
    async def respond(reader, writer):
        with contextlib.closing(writer):
            await reader.readuntil(b"}")
            for byte in response:
                writer.write(bytes([byte]))
                await asyncio.sleep(0)

    async def main():
        with contextlib.closing(await asyncio.start_server(respond, "127.0.0.1", 0)) as server:
            endpoint = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with aio.Client(endpoint, timeout=0.3 if error is OutcomeUnknown else PATIENCE) as db:
                assert await db.kv.get("k") is None

    with pytest.raises(error) if error else contextlib.nullcontext():
        asyncio.run(main())
