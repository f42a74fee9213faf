"""A process that wants a lock and a leadership over and over, and tells of moments in which it has them.

`python holder.py ADDRESS…` prints lines of `what token time`, until it is killed. The time is taken before
the question whether the session still holds: so each line is true, wherever the process is stopped.
"""

import asyncio
import sys
import time

from aspen.client import Client, Election, Lock, Session
from aspen.errors import ClientError

TTL_MS = 2_000
TASKS = 2  # of one session
MOMENTS = 10


async def tell(session: Session, what: str, token: int) -> None:
    for _ in range(MOMENTS):
        now = time.monotonic()
        if not session.valid:
            return
        print(what, token, now, flush=True)
        await asyncio.sleep(0.002)


async def lock(session: Session) -> None:
    while True:
        async with Lock(session, b"held/lock") as token:
            await tell(session, "lock", token)


async def lead(session: Session) -> None:
    while True:
        election = Election(session, b"held/office")
        await tell(session, "office", await election.campaign(b"me"))
        await election.resign()


async def main(addrs: list[str]) -> None:
    async with Client(addrs) as client:
        while True:
            try:
                async with Session(client, TTL_MS) as session:
                    wanted = [work(session) for work in (lock, lead) for _ in range(TASKS)]
                    await asyncio.gather(*wanted, return_exceptions=True)
            except ClientError:
                pass  # no session to be had: again


asyncio.run(main(sys.argv[1:]))
