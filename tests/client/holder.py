"""A process that repeatedly acquires a lock and wins an election, and reports when it holds them.

`python holder.py ADDRESS…` prints lines of the form `what token time` until it is killed. The time is read
before the session is checked, so each line is true no matter where the process is paused.
"""

import asyncio
import sys
import time

from aspen.client import Client, Election, Lock, Session
from aspen.errors import ClientError

TTL_MS = 2_000
TASKS = 2  # competing tasks per session
MOMENTS = 10


async def report(session: Session, what: str, token: int) -> None:
    for _ in range(MOMENTS):
        now = time.monotonic()
        if not session.valid:
            return
        # Unbuffered, `print` would write each argument separately, and a kill could cut the line short.
        print(f"{what} {token} {now}", flush=True)
        await asyncio.sleep(0.002)


async def lock(session: Session) -> None:
    while True:
        async with Lock(session, b"held/lock") as token:
            await report(session, "lock", token)


async def lead(session: Session) -> None:
    while True:
        election = Election(session, b"held/office")
        await report(session, "office", await election.campaign(b"me"))
        await election.resign()


async def main(addrs: list[str]) -> None:
    async with Client(addrs) as client:
        while True:
            try:
                async with Session(client, TTL_MS) as session:
                    tasks = [work(session) for work in (lock, lead) for _ in range(TASKS)]
                    await asyncio.gather(*tasks, return_exceptions=True)
            except ClientError:
                pass  # no session could be created; retry


asyncio.run(main(sys.argv[1:]))
