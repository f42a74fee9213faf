"""Forks, drops clients and starts many threads, with or without gevent. Usage: hosted.py MODE URL."""

import sys

MODE, URL = sys.argv[1:]
if MODE == "gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio  # noqa: E402
import gc  # noqa: E402
import logging  # noqa: E402
import multiprocessing  # noqa: E402
import os  # noqa: E402
import threading  # noqa: E402
import time  # noqa: E402
import warnings  # noqa: E402

from aspen.client import ServiceInstance  # noqa: E402
from aspen.client.sync import Counter, Lock, Services, Session, SyncClient  # noqa: E402
from aspen.errors import ClientNotFound  # noqa: E402

warnings.simplefilter("error", ResourceWarning)
warnings.filterwarnings("ignore", ".*multi-threaded.*fork")  # Python warns of any thread.
warnings.filterwarnings("ignore", "Monkey-patching ssl")
client = SyncClient(URL)
client.put(MODE, "1")
if MODE == "late-gevent":
    from gevent import monkey

    monkey.patch_all()


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def raises(kind, function):
    try:
        function()
    except kind:
        return True
    return False


def threads_share_a_client():
    def count():
        for _ in range(5):
            with Lock(session, f"{MODE}/shared"):
                client.put(MODE, str(int(client.get(MODE).value) + 1))

    with Session(client, ttl_ms=60_000) as session:
        threads = [threading.Thread(target=count) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert client.get(MODE).value == b"41"
    assert raises(RuntimeError, asyncio.get_running_loop)


def computing_does_not_stop_renewals():
    with Session(client, ttl_ms=3_000) as session:
        expires_at = session.expires_at
        deadline = time.monotonic() + 60
        while session.expires_at == expires_at and not session.lost.is_set():
            assert time.monotonic() < deadline


def dropped_clients_leave_nothing():
    def usage():
        gc.collect()
        return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd"))

    before = usage()
    for _ in range(30):
        dropped = SyncClient(URL)
        with Session(dropped, ttl_ms=60_000):
            next(dropped.kv_follow(key=MODE))
    del dropped
    wait_until(lambda: all(now <= then for now, then in zip(usage(), before, strict=True)))


def exit_in_a_callback_is_only_logged():
    """gevent ends the program if `SystemExit` leaves a greenlet."""
    records = []
    log = logging.getLogger("aspen.client.services")
    log.addFilter(records.append)
    instance = ServiceInstance(addresses=["192.0.2.1"])
    with Services(client).keep(MODE, "c", instance, on_change=lambda _: records or sys.exit(3)):
        wait_until(lambda: records)
    log.removeFilter(records.append)
    assert records[0].exc_info[0] is SystemExit


def child_leaves_what_its_parent_holds():
    counter = Counter(client, f"{MODE}/children")
    services = Services(client)
    with (
        Session(client, ttl_ms=60_000) as session,
        (lock := Lock(session, f"{MODE}/lock")),
        lock.while_held() as lost,
        services.keep(MODE, "a", ServiceInstance(addresses=["192.0.2.1"]), lambda: True),
        client.kv_follow(key=f"{MODE}/children") as updates,
    ):
        next(updates)
        if not (pid := os.fork()):
            assert (session.valid, session.lost.wait(), lost.is_set(), lock.key) == (False, True, True, None)
            for call in (lock.release, session.revoke, session.start, lambda: next(updates)):
                assert raises(RuntimeError, call)
            with Session(client, ttl_ms=60_000) as own:
                assert raises(TimeoutError, Lock(own, f"{MODE}/lock", timeout_ms=0).acquire)
            counter.add()
            client.close()
            gc.collect()
            sys.exit()  # This leaves all the blocks, and finalizes the interpreter.
        assert os.waitpid(pid, 0)[1] == 0
        assert list(next(updates).values.values()) == [b"1"]
        assert (lock.holder().lease, lost.is_set()) == (session.lease, False)
        assert len(services.instances(MODE).instances) == 1


def child_ends_a_callback_quietly():
    """Under gevent, the child has a copy of the greenlet that runs a registration's callbacks."""
    events = []

    def on_change(_):
        events.append("called")
        wait_until(lambda: "forked" in events)

    with Services(client).keep(MODE, "b", ServiceInstance(addresses=["192.0.2.1"]), on_change=on_change):
        wait_until(lambda: events)
        pid = os.fork()
        events.append("forked")
        if not pid:
            time.sleep(0.1)  # The callback's shorter sleep ends first.
            os._exit(0)
        assert os.waitpid(pid, 0)[1] == 0


def child_does_not_renew():
    """The holder forks and dies. Its lock must become free while its child still uses the client."""
    read_end, write_end = os.pipe()
    if not (holder := os.fork()):
        session = Session(client, ttl_ms=2_000)
        session.start()
        if not os.fork():
            wait_until(lambda: raises(ClientNotFound, lambda: client.lease_get(session.lease)))
            os.write(write_end, b"expired")
        os._exit(0)
    os.close(write_end)
    os.waitpid(holder, 0)
    assert os.read(read_end, 10) == b"expired"


def read(key):
    return client.get(key).value


def pool_receives_errors():
    with multiprocessing.get_context("fork").Pool(2) as pool:
        assert pool.map(read, [MODE] * 4) == [b"41"] * 4
        assert raises(ClientNotFound, lambda: pool.apply_async(read, ["missing"]).get(60))


def resources_left_open():
    """The interpreter closes this generator as it exits, when the client's thread no longer runs."""
    with (
        SyncClient(URL) as own,
        Session(own, ttl_ms=60_000) as session,
        (lock := Lock(session, f"{MODE}/left")),
        lock.while_held(),
        Services(own).keep(MODE, "left", ServiceInstance(addresses=["192.0.2.1"])),
        own.kv_follow(key=MODE) as updates,
    ):
        yield from updates


threads_share_a_client()
computing_does_not_stop_renewals()
dropped_clients_leave_nothing()
exit_in_a_callback_is_only_logged()
child_leaves_what_its_parent_holds()
child_ends_a_callback_quietly()
child_does_not_renew()
if MODE == "threads":  # gevent doesn't support multiprocessing.
    pool_receives_errors()
left_open = resources_left_open()
next(left_open)
print("done")
