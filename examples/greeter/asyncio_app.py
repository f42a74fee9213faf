"""An asyncio application that follows its settings, elects a leader and registers itself."""

import asyncio
import logging
import os
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from aiohttp import web

from aspen.client import Client, Election, ServiceInstance, Services, Session

NAME = os.environ.get("APP_NAME", "greeter")
HOST = os.environ.get("APP_HOST", "127.0.0.1")
PORT = int(os.environ.get("APP_PORT", "8000"))
GREETING = f"{NAME}/settings/greeting".encode()

logging.basicConfig(level=logging.INFO, format="%(process)d %(message)s")
log = logging.getLogger(NAME)

client = Client(os.environ["ASPEN_ADDR"], token=os.environ.get("ASPEN_TOKEN"), idempotent_writes=True)
settings: dict[bytes, bytes] = {}
has_settings = asyncio.Event()


async def greet(request: web.Request) -> web.Response:
    return web.Response(body=settings.get(GREETING, b"Hello") + b"\n", content_type="text/plain")


async def follow_settings() -> None:
    global settings
    async for update in client.kv_follow(f"{NAME}/settings/"):
        settings = update.values
        has_settings.set()
        log.info("settings: %s", settings)


async def lead() -> None:
    process = f"{socket.gethostname()}:{os.getpid()}"
    async with Session(client, ttl_ms=10_000) as session:
        election = Election(session, f"{NAME}/leader")
        await election.campaign(process)
        async with election.while_held():
            log.info("leading")
            try:
                while True:
                    await client.kv_put(f"{NAME}/report", f"{process} at {time.ctime()}")  # the leader's work
                    await asyncio.sleep(1)
            finally:
                log.info("no longer leading")


async def register() -> None:
    async def check() -> bool:
        return GREETING in settings

    instance = ServiceInstance(addresses=[HOST], port=PORT)
    await has_settings.wait()
    await Services(client).keep(NAME, f"{HOST}-{PORT}".replace(".", "-"), instance, check)


async def keep_running(job: Callable[[], Awaitable[None]]) -> None:
    task = asyncio.current_task()
    while task and not task.cancelling():  # A cancelled job may raise another error as it cleans up.
        try:
            await job()
        except Exception as error:
            log.warning("%s starts again after %r", job.__name__, error)
        await asyncio.sleep(1)


async def background_jobs(app: web.Application) -> AsyncIterator[None]:
    async with client, asyncio.TaskGroup() as group:
        tasks = [group.create_task(keep_running(job)) for job in (follow_settings, lead, register)]
        await has_settings.wait()  # Don't serve requests before the settings are known.
        yield
        for task in tasks:
            task.cancel()


if __name__ == "__main__":
    app = web.Application()
    app.router.add_get("/", greet)
    app.cleanup_ctx.append(background_jobs)
    web.run_app(app, host=HOST, port=PORT, access_log=None)
