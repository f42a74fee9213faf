"""Holds a lock and a service instance, and counts, with whichever version of the client is on the path.

The arguments are the addresses of the nodes. It ends once the key `stop` exists, and prints its count.
"""

import asyncio
import sys

from aspen.client import Client, Counter, Lock, ServiceInstance, Services, Session


async def main(addrs: list[str]) -> None:
    increments = 0
    async with (
        # A node may stop just as an increment is sent. The idempotency key makes it safe to repeat.
        Client(addrs, idempotent_writes=True) as client,
        Session(client, 30_000) as session,
        Lock(session, b"lock"),
    ):
        instance = ServiceInstance(("192.0.2.7",), port=80)
        keeping = asyncio.create_task(Services(client).keep("web", "one", instance, ttl_ms=30_000))
        while not (await client.kv_scan(prefix=b"stop")).entries:
            await Counter(client, b"counter").add(1)
            increments += 1
            await asyncio.sleep(0.1)
        assert not keeping.done()
        keeping.cancel()
        await asyncio.wait([keeping])
        assert not session.lost.is_set()
    print(increments)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
