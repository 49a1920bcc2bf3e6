"""The limit of concurrent calls."""

import asyncio

from support import PATIENCE, eventually, is_free

from tenure import aio
from tenure._connection.slots import Slots


def test_a_slot_passes_on_in_order_whenever_a_caller_leaves():
    slots = Slots(1)
    turns = [slots.queue() for _ in range(4)]

    # The second leaves while it waits, the third just after its admission.
    for leaving, admitted in ((1, [0]), (0, [0, 2]), (2, [0, 2, 3])):
        slots.leave(turns[leaving])
        assert [number for number, turn in enumerate(turns) if turn.reason] == admitted

    slots.leave(turns[3])
    assert slots.queue().reason and not slots.queue().reason


def test_a_release_does_not_queue_behind_other_calls(proxy, other, name):
    async def main():
        async with aio.Client(proxy.endpoint, ttl=300, timeout=10 * PATIENCE) as db:
            held = await db.lock(name).acquire()
            # Unlike reads, writes keep their slots until they time out.
            proxy.hold_requests = "/v3/kv/put"
            writes = asyncio.gather(*(db.kv.put(name, "") for _ in range(40)))
            await asyncio.to_thread(eventually, lambda: len(proxy.held) >= 32)

            await held.release()
            await asyncio.to_thread(eventually, lambda: is_free(other, name))
            assert len(proxy.held) == 32
            proxy.hold_requests = ()
            await writes

    asyncio.run(main())
