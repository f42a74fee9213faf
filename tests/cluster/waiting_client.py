"""Watches a key and waits for a lock, with whichever version of the client is on the path.

The arguments are the addresses of the nodes. Each line of the output reports one step.
"""

import asyncio
import sys

from aspen.client import Client, Lock, Session


async def watch(name: str, addrs: list[str]) -> None:
    values = []
    async with Client(addrs) as client:
        async for event in client.kv_watch(key=b"watched"):
            values += [change.value.decode() for change in event.changes]
            if "last" in values:
                print(f"{name} saw {' '.join(values)}", flush=True)
                return


async def lock(addrs: list[str]) -> None:
    async with Client(addrs) as client, Session(client, 600_000) as session, Lock(session, b"lock"):
        print("lock acquired", flush=True)


async def main(addrs: list[str]) -> None:
    await asyncio.gather(watch("moving watch", addrs), watch("lone watch", addrs[:1]), lock(addrs))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
