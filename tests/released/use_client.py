"""A program written for the previous release's Python client. It prints what each call returned, as JSON.

python use_client.py ADDRESS TOKEN
"""

import asyncio
import sys
from contextlib import aclosing

import msgspec

from aspen.client import Client, Counter, Lock, Session, compare, op_get, op_put


async def main(address: str, token: str) -> dict[str, object]:
    async with Client([address], token=token) as client:
        written = await client.kv_put(b"python/a", b"1")
        results = {
            "get": await client.kv_get(b"python/a"),
            "txn": await client.kv_txn(
                [compare(b"python/a", value=b"1")], [op_put(b"python/b", b"2"), op_get(b"python/a")]
            ),
            "scan": await client.kv_scan(prefix=b"python/"),
            "counter": await Counter(client, b"python/count").add(3),
            "delete": await client.kv_delete(b"python/b"),
            "put": written,
        }
        async with aclosing(client.kv_watch(key=b"python/a", start=written.revision)) as watch:
            results["watch"] = await anext(watch)
        async with Session(client, 60_000) as session, Lock(session, b"python/lock"):
            results["locked"] = len((await client.kv_scan(prefix=b"python/lock")).entries)
        return results


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(asyncio.run(main(*sys.argv[1:]))))
