"""Restores under a running client, and endpoints that lead to two clusters."""

import asyncio
import contextlib
import importlib.util
import json
import shutil
import subprocess
import time
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from support import PATIENCE, Member, Proxy, background, eventually, is_free, post, require

from tenure import Client, ClusterChanged, Compacted, Lost, OutcomeUnknown, Refused, Stale, Unavailable, aio
from tenure._connection import cluster as _cluster
from tenure._connection import probes as _probes
from tenure._connection import responses as _responses
from tenure._connection import split as _split
from tenure._connection import timeline as _timeline

#: A restored cluster waits for the longest TTL in its backup.
TTL = 3
#: For sessions that are in no backup, and must not end by their deadline.
LONG_TTL = 600


@pytest.fixture
def requests(monkeypatch):
    """Record the path and the pinned cluster ID of each request."""
    build = _cluster.encode
    sent = []

    def record(member, timeline, path, *rest):
        sent.append((path, timeline.cluster_id))
        return build(member, timeline, path, *rest)

    monkeypatch.setattr(_cluster, "encode", record)
    return sent


@pytest.fixture
def first(member, requests):
    start(member)
    return member


@pytest.fixture
def second(member, tmp_path):
    second = Member(member.program, tmp_path / "second")
    start(second)
    yield second
    second.kill()


def bystanders(db):
    return db._client._scopes.pin.timeline.bystanders


def start(member):
    member.start("--bcrypt-cost=4")
    with Client(member.endpoint, timeout=PATIENCE) as db:
        db.kv.get("k")


def command(member, *arguments):
    program = Path(member.program).with_name("tenure")
    require(program.exists(), "the binary tenure beside tenured")
    subprocess.run([program, *arguments], check=True)


def cluster_id(member):
    return int(post("/v3/maintenance/status", member.endpoint)["header"].get("cluster_id", 0))


def back_up(member, *flags):
    command(
        member, f"--endpoints={member.endpoint}", *flags, "snapshot", "save", member.data.with_name("backup")
    )


def restore(member, *flags):
    member.kill()
    shutil.rmtree(member.data)
    flags += (
        "--name=m0",
        f"--initial-cluster=m0={member.peer}",
        f"--initial-advertise-peer-urls={member.peer}",
    )
    command(
        member, "snapshot", "restore", member.data.with_name("backup"), f"--data-dir={member.data}", *flags
    )
    member.start("--bcrypt-cost=4")


def enable_authentication(member):
    post("/v3/auth/user/add", member.endpoint, name="root", password="example")
    post("/v3/auth/user/grant", member.endpoint, user="root", role="root")
    post("/v3/auth/enable", member.endpoint)


def write(member, count):
    with Client(member.endpoint, timeout=PATIENCE) as db:
        for _ in range(count):
            db.kv.put("other", "")


def take(feed):
    return background(next, feed).result(PATIENCE)


def test_a_restore_ends_grants_and_leases_at_once_and_the_next_call_works(first, requests):
    old = cluster_id(first)
    back_up(first)
    with Client(first.endpoint, ttl=LONG_TTL, timeout=PATIENCE) as db:
        lease = db.lease(LONG_TTL)
        term = db.election("e").lead().stand()
        with pytest.raises(Lost, match=f"changed from {old:x}"), db.lock("job") as held:
            waiter = background(db.lock("job").acquire)
            eventually(lambda: db.lock("job").inspect().waiters)
            restore(first)
            assert db.kv.get("k") is None

            assert (held.remaining, term.remaining) == (0, 0)
            with pytest.raises(Lost):
                lease.check()
            with pytest.raises(Stale, match="cluster ID"):
                held.kv.put("k", "late")
            with pytest.raises(Stale, match="cluster ID"):
                term.proclaim("late")

        term.resign()
        assert isinstance(waiter.exception(PATIENCE), Lost)
        assert {path for path, pinned in requests if pinned not in (0, old)} <= {"/v3/kv/range"}
        with db.lock("job", wait=0) as again:
            assert again.token > held.token


def test_a_restore_cancels_a_block_whose_lock_is_in_the_backup(first):
    async def main():
        async with aio.Client(first.endpoint, ttl=TTL, timeout=PATIENCE) as db:
            with pytest.raises(Lost):
                async with db.lock("job") as held:
                    await asyncio.to_thread(back_up, first)
                    await asyncio.to_thread(restore, first)
                    await asyncio.sleep(PATIENCE)

            await db.kv.get("k")
            with pytest.raises(Stale, match="cluster ID"):
                await held.kv.put("k", "late")
            async with db.lock("job", wait=PATIENCE) as again:
                assert again.token > held.token

    asyncio.run(main())


def test_a_job_records_no_result_in_the_new_cluster(first):
    def job(_held, _run):
        back_up(first)
        restore(first)
        db.kv.get("k")

    with Client(first.endpoint, ttl=TTL, timeout=PATIENCE) as db:
        with pytest.raises(Lost):
            db.lock("job").once(job, per=3600)
        assert db.lock("job").last_run().state == "started"


def test_a_write_that_meets_the_new_cluster_fails_and_is_not_resent(first, requests):
    back_up(first)
    with Client(first.endpoint, timeout=PATIENCE) as db:
        db.kv.get("k")
        # The pin outlives the connections.
        db.close()
        restore(first)
        write(first, 1)
        with pytest.raises(ClusterChanged, match=f"to {cluster_id(first):x}"):
            db.kv.put("k", "1")

        assert ("/v3/kv/put", cluster_id(first)) not in requests
        db.kv.put("k", "2")


def test_a_member_with_another_id_executes_nothing(member):
    start(member)
    back_up(member)
    with Client(member.endpoint, timeout=PATIENCE) as db:
        db.kv.get("k")
        restore(member)
        with pytest.raises(ClusterChanged):
            db.kv.put("k", "1")
        assert db.kv.get("k") is None


def test_loops_and_streams_continue_after_a_restore_and_a_key_watch_ends(first):
    enable_authentication(first)
    back_up(first, "--user=root:example")

    terms = []
    with Client(first.endpoint, user="root:example", ttl=LONG_TTL, timeout=PATIENCE) as db:
        for _ in range(3):
            db.election("e").lead().stand().resign()
        running = background(db.election("e").run, lambda term: (terms.append(term), term.lost.wait()))
        eventually(lambda: terms)
        events = db.election("e").observe()
        assert take(events).epoch == 4
        unused = db.election("unused").observe()
        assert take(unused).kind == "vacant"
        changes = db.kv.watch("k")
        resolver = db.resolve("web")

        with (
            db.register("web", id="me", port=1, ttl=LONG_TTL),
            Client(first.endpoint, user="root:example") as gone,
        ):
            gone.register("web", id="gone", port=2, ttl=LONG_TTL).__enter__()
            eventually(lambda: len(resolver.all) == 2)
            restore(first)

            with pytest.raises(Compacted, match="cluster ID"):
                take(changes)
            assert take(unused).kind == "vacant"
            eventually(lambda: len(terms) == 2)
            assert (terms[1].epoch, terms[1].token > terms[0].token) == (1, True)
            assert eventually(lambda: take(events).leader).token == terms[1].token
            eventually(lambda: [instance.id for instance in resolver.all] == ["me"])
    assert running.result(PATIENCE) is None


def test_a_login_is_not_sent_to_the_new_cluster(first, requests):
    enable_authentication(first)
    back_up(first, "--user=root:example")

    with Client(first.endpoint, user="root:example", timeout=PATIENCE) as db:
        db.kv.put("k", "lost")
        old = requests[-1][1]
        restore(first)
        assert db.kv.get("k") is None
        assert next(path for path, pinned in requests if pinned not in (0, old)) == "/v3/auth/authenticate"


def test_a_runner_declares_its_schedule_again_after_a_restore(first):
    back_up(first)
    slots = []
    with Client(first.endpoint, ttl=LONG_TTL, timeout=PATIENCE) as db:
        lock = db.lock("job")
        serving = background(lambda: lock.serve(lambda _, run: slots.append(run.slot), cron="* * * * * *"))
        eventually(lambda: slots)

        restore(first)
        restored = time.time()
        eventually(lambda: slots[-1] > restored)
    serving.result(PATIENCE)


def test_a_registration_replaces_its_restored_predecessor(first):
    with Client(first.endpoint, timeout=PATIENCE) as db:
        with db.register("web", id="me", port=1, ttl=10):
            back_up(first)
        with db.register("web", id="me", port=2, ttl=LONG_TTL):
            restore(first)
            db.kv.get("k")
            resolver = db.resolve("web")
            eventually(lambda: [instance.port for instance in resolver.all] == [2])


def test_tooz_rejoins_its_groups_after_each_restore(first):
    require(importlib.util.find_spec("tooz"), "tooz")
    from tooz.coordination import OperationTimedOut

    from tenure.tooz import ToozDriver

    driver = ToozDriver(b"me", urlsplit(f"tenure://{first.endpoint}"), {"ttl": [TTL]})
    driver.start()
    driver.create_group(b"group").get()
    driver.join_group(b"group", b"before").get()
    back_up(first)
    driver.update_capabilities(b"group", b"after").get()

    def groups():
        with contextlib.suppress(OperationTimedOut):
            return driver.get_groups().get()

    # The second restore brings back a lease that the driver has already replaced. It does not replace the
    # first restore's cluster, so the driver follows it only after one TTL.
    for attempt in range(2):
        restore(first, f"--initial-cluster-token={attempt}")
        write(first, 1)
        assert (eventually(groups) if attempt else groups()) == [b"group"]
        driver.heartbeat()
        assert driver.get_member_capabilities(b"group", b"me").get() == b"after"
    driver.stop()


def test_another_cluster_is_skipped_while_an_endpoint_is_silent(first, second):
    with Client([first.endpoint, second.endpoint], timeout=1) as db:
        db.kv.put("k", "v")
        both = f"expected cluster {cluster_id(first):x}, but found cluster {cluster_id(second):x}"
        changes = db.kv.watch("k")
        first.kill()
        with pytest.raises((Unavailable, OutcomeUnknown), match=both):
            db.kv.get("k")

        start(first)
        assert db.kv.get("k").text == "v"
        db.kv.put("k", "later")
        assert take(changes).pair.text == "later"


def test_a_server_that_ignores_the_id_is_followed_after_one_ttl_and_also_back(first, second, monkeypatch):
    """Like etcd, it also lacks the method of probes."""
    build = _cluster.encode
    monkeypatch.setattr(
        _cluster, "encode", lambda *request: build(*request).replace(b"-Cluster-Id", b"-Ignored")
    )
    monkeypatch.setattr(_probes, "encode", lambda *request: build(*request).replace(b"/probe", b"/lacks"))
    monkeypatch.setattr(_timeline, "_TTL_DEFAULT", 2)

    write(second, 1)
    with contextlib.closing(Proxy(first.endpoint)) as proxy, Client(proxy.endpoint) as db:
        assert db.kv.get("other") is None
        for target, has_key in ((second, True), (first, False)):
            proxy.target = target.endpoint.split(":")
            proxy.cut()
            with pytest.raises(ClusterChanged, match="for one TTL"):
                db.kv.get("other")
            eventually(lambda: not background(db.kv.get, "other").exception(PATIENCE))
            assert bool(db.kv.get("other")) == has_key


@pytest.mark.parametrize("opens_session", [False, True])
def test_a_client_stays_with_its_cluster_while_that_serves(member, second, opens_session):
    start(member)
    write(second, 20)
    with contextlib.closing(Proxy(member.endpoint)) as proxy:
        db = Client([proxy.endpoint, second.endpoint, member.endpoint], ordered_endpoints=True, timeout=3)
        db.kv.put("k", "own")
        if opens_session:
            db.lease(LONG_TTL).close()
            eventually(lambda: bystanders(db))

    with db:
        assert db.kv.get("k").text == "own"
        eventually(lambda: bystanders(db))

        # The other cluster is now known to be unrelated.
        member.kill()
        with pytest.raises((Unavailable, OutcomeUnknown), match="has served beside it"):
            db.kv.get("k")


def test_a_client_waits_for_its_cluster_to_elect_a_leader(member, second, monkeypatch):
    results = [_probes.Probed(True, True, is_unready=True)] * 3

    async def probe(*arguments):
        probed = await _probes.probe(*arguments)
        return results.pop() if results and probed.is_ready else probed

    start(member)
    write(second, 20)
    monkeypatch.setattr("tenure._connection.following.probe", probe)
    with contextlib.closing(Proxy(member.endpoint)) as proxy:
        db = Client([proxy.endpoint, second.endpoint, member.endpoint], ordered_endpoints=True)
        db.kv.put("k", "own")

    with db:
        db.kv.get("k")
        eventually(lambda: bystanders(db))
        assert db.kv.get("k").text == "own"


def test_a_client_follows_a_successor_although_its_own_cluster_serves(member, second, monkeypatch):
    decode = _responses._error_of

    def as_successor(told, headers):
        told["details"][0]["metadata"]["successor"] = "true"
        return decode(told, headers)

    start(member)
    write(second, 20)
    monkeypatch.setattr(_responses, "_error_of", as_successor)
    with Client([member.endpoint, second.endpoint]) as db:
        db.lease(LONG_TTL)
        eventually(lambda: db.kv.get("other"))


def test_nothing_is_granted_while_two_clusters_serve(member, second, caplog, monkeypatch):
    async def slow_probe(target, timeline):
        await asyncio.sleep(0.1)
        return await _probes.probe(target, timeline)

    start(member)
    monkeypatch.setattr(_split, "probe", slow_probe)
    terms = []
    with Client([member.endpoint, second.endpoint], ordered_endpoints=True) as db:
        with pytest.raises(Refused) as refusal:
            db.lock("job").acquire()
        assert refusal.value.reason == "TWO_CLUSTERS"
        for server in (member, second):
            assert f"{server.endpoint} is in cluster {cluster_id(server):x}" in str(refusal.value)
        assert db.kv.put("k", "v")
        background(db.election("e").run, lambda term: (terms.append(term), term.lost.wait()))
        eventually(lambda: "two clusters" in caplog.text)
        assert not terms

        second.kill()
        db.lock("job").acquire().check()
        eventually(lambda: terms)


def test_a_late_second_cluster_spares_holders_but_not_waiters(member, second, monkeypatch):
    start(member)
    second.kill()
    monkeypatch.setattr(_split, "_ROUND_INTERVAL", 0.05)
    with Client([member.endpoint, second.endpoint], ordered_endpoints=True) as db:
        with db.lock("job") as held:
            waiter = background(db.lock("job").acquire)
            eventually(lambda: db.lock("job").inspect().waiters)
            start(second)
            eventually(lambda: background(lambda: db.lock("other").acquire().release()).exception(PATIENCE))
            held.check()

        assert waiter.exception(PATIENCE).reason == "TWO_CLUSTERS"
        eventually(lambda: is_free(db, "job"))


@pytest.mark.usefixtures("patient_callers")
def test_a_first_attempt_gives_no_grant_beside_a_suspect(member, second, monkeypatch):
    def find_suspect_meanwhile(cluster, *arguments):
        cluster.members.all()[1].is_suspect = True
        on_success(cluster, *arguments)

    start(member)
    second.kill()
    on_success = _cluster.Cluster.on_success
    monkeypatch.setattr(_split, "_ROUND_INTERVAL", 10 * PATIENCE)
    endpoints = [member.endpoint, second.endpoint]
    with Client(endpoints, ttl=LONG_TTL, timeout=10 * PATIENCE, ordered_endpoints=True) as db:
        db.lock("job").acquire().release()
        start(second)
        with monkeypatch.context() as patch, pytest.raises(Refused, match="two clusters"):
            patch.setattr(_cluster.Cluster, "on_success", find_suspect_meanwhile)
            db.lock("job").acquire()
        eventually(lambda: is_free(db, "job"))


def test_a_cluster_that_does_not_serve_blocks_nothing(member, second, monkeypatch):
    async def probe(target, timeline):
        if timeline.cluster_id == other:
            return _probes.Probed(True, True, is_unready=True)
        return await _probes.probe(target, timeline)

    start(member)
    other = cluster_id(second)
    monkeypatch.setattr(_split, "probe", probe)
    with Client([member.endpoint, second.endpoint], ordered_endpoints=True) as db:
        db.lock("job").acquire().check()


@pytest.mark.parametrize(
    ("urls", "waits"),
    [(["{own}", "{hung}"], False), (["a:1", "b:1"], False), (["{own}", "b:1"], True), (["a:1"], True)],
)
def test_the_first_request_waits_only_for_an_address_that_cannot_be_a_member(
    member, monkeypatch, urls, waits
):
    call = _cluster.Cluster.call
    sent = {}

    async def list_members(cluster, path, message, **options):
        sent[path] = time.monotonic()
        if path != "/v3/cluster/member/list":
            return await call(cluster, path, message, **options)
        addresses = [url.format(own=member.endpoint, hung=hung.endpoint) for url in urls]
        return {"members": [{"clientURLs": [f"http://{address}"]} for address in addresses]}

    start(member)
    monkeypatch.setattr(_cluster.Cluster, "call", list_members)
    with contextlib.closing(Proxy(member.endpoint)) as hung:
        hung.hold_requests = ("/",)
        with Client([member.endpoint, hung.endpoint], ordered_endpoints=True) as db:
            db.lock("job").acquire()

    waited = sent["/v1/locks/acquire"] - sent["/v3/cluster/member/list"]
    assert (waited > 0.7, waited < 1.8) == (waits, True)


def test_calls_fail_until_the_client_follows_a_recreated_server(member, caplog):
    advice = "for one TTL"
    start(member)
    terms = []
    with Client(member.endpoint, ttl=10, timeout=PATIENCE) as db, db.register("web", port=1, ttl=TTL):
        held = db.lock("job").acquire()
        waiter = background(db.lock("job").acquire)
        eventually(lambda: db.lock("job").inspect().waiters)
        background(db.election("e").run, lambda term: (terms.append(term), term.lost.wait()))
        eventually(lambda: terms)
        changes = db.kv.watch("k")

        member.kill()
        shutil.rmtree(member.data)
        member.start("--initial-cluster-token=recreated")

        for attempt in (lambda: db.kv.get("k"), lambda: waiter.result(PATIENCE)):
            with pytest.raises(ClusterChanged, match=advice):
                attempt()
        with pytest.raises(Compacted, match=advice):
            take(changes)
        eventually(lambda: not held.remaining)
        eventually(lambda: any("campaigning again" in line and advice in line for line in caplog.messages))

        eventually(lambda: len(terms) == 2)
        resolver = db.resolve("web")
        eventually(lambda: resolver.all)


def test_a_member_that_is_not_serving_has_executed_nothing(endpoints, name, monkeypatch):
    refusal = {"code": 14, "message": "not serving clients yet", "details": [{"reason": "NOT_SERVING"}]}

    async def refuse(reader, writer):
        with contextlib.closing(writer):
            await reader.readuntil(b"}")
            await asyncio.sleep(0.15)
            writer.write(b"HTTP/1.0 503 Service Unavailable\r\n\r\n" + json.dumps(refusal).encode())

    async def main():
        with contextlib.closing(await asyncio.start_server(refuse, "127.0.0.1", 0)) as server:
            waiting = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with aio.Client(f"{waiting},{endpoints}") as db:
                assert await db.kv.put(name, "v")

            # A second attempt would start too late for its response.
            monkeypatch.setattr("tenure._connection.backoff.Backoff.pause", lambda _: 1.75)
            async with aio.Client(waiting, timeout=2) as db:
                with pytest.raises(Unavailable, match="not serving"):
                    await db.kv.put(name, "v")

    asyncio.run(main())
