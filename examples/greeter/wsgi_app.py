"""A WSGI application that follows its settings, elects a leader and registers itself.

Run `gunicorn` in this directory. Its configuration calls `start` and `stop` in each worker.
"""

import logging
import os
import socket
import time
from collections.abc import Callable
from threading import Event, Thread
from wsgiref.types import StartResponse, WSGIEnvironment

from aspen.client import ServiceInstance
from aspen.client.sync import Election, Services, Session, SyncClient

NAME = os.environ.get("APP_NAME", "greeter")
HOST = os.environ.get("APP_HOST", "127.0.0.1")
PORT = int(os.environ.get("APP_PORT", "8000"))
GREETING = f"{NAME}/settings/greeting".encode()

logging.basicConfig(level=logging.INFO, format="%(process)d %(message)s")
log = logging.getLogger(NAME)

client = SyncClient(os.environ["ASPEN_ADDR"], token=os.environ.get("ASPEN_TOKEN"), idempotent_writes=True)
stopping = Event()

with client.kv_follow(f"{NAME}/settings/") as updates:
    settings = next(updates).values  # Don't serve requests before the settings are known.


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    start_response("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
    return [settings.get(GREETING, b"Hello") + b"\n"]


def follow_settings() -> None:
    global settings
    for update in client.kv_follow(f"{NAME}/settings/"):
        settings = update.values
        log.info("settings: %s", settings)


def lead() -> None:
    process = f"{socket.gethostname()}:{os.getpid()}"
    with Session(client, ttl_ms=10_000) as session:
        election = Election(session, f"{NAME}/leader")
        election.campaign(process)
        with election.while_held() as lost:
            log.info("leading")
            try:
                while not lost.wait(1):
                    client.put(f"{NAME}/report", f"{process} at {time.ctime()}")  # the leader's work
            finally:
                log.info("no longer leading")


def register() -> None:
    # The workers share one address, so they share one instance. One renews it, and the others stand by.
    instance = ServiceInstance(addresses=[HOST], port=PORT)
    instance_id = f"{HOST}-{PORT}".replace(".", "-")
    Services(client).keep(NAME, instance_id, instance, check=lambda: GREETING in settings).wait()


def keep_running(job: Callable[[], None]) -> None:
    while not stopping.is_set():
        try:
            job()
        except Exception as error:
            if not stopping.is_set():  # Closing the client interrupts the jobs.
                log.warning("%s starts again after %r", job.__name__, error)
        time.sleep(1)


def start() -> None:
    for job in (follow_settings, lead, register):
        Thread(target=keep_running, args=[job], daemon=True).start()


def stop() -> None:
    stopping.set()
    client.close()
