"""The blocking client: its surface, its threads, and the processes that host it."""

import asyncio
import copy
import gc
import inspect
import io
import pickle
import pkgutil
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import aspen.client
from aspen import errors
from aspen.client import ServiceInstance, sync
from aspen.client.sync import Election, Lock, NodeZones, Services, Session, SyncClient
from aspen.errors import ClientError, ClientNotFound, ClientUnavailable
from tests.support.real_node import node_in_thread, url_of
from tests.support.waiting import OUTLASTS_STALL_MS, wait_until

INSTANCE = ServiceInstance(addresses=["192.0.2.1"], port=80)
HOSTED = Path(__file__).with_name("hosted.py")
WAIT_S = 60


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with node_in_thread(tmp_path_factory.mktemp("blocking")) as thread:
        yield url_of(thread.node)


@pytest.fixture
def client(url):
    with SyncClient(url) as client:
        yield client


@pytest.fixture
def session(client):
    with Session(client, ttl_ms=OUTLASTS_STALL_MS) as session:
        yield session


@pytest.fixture
def pool(client):
    with ThreadPoolExecutor() as pool:
        yield pool
        client.close()  # This ends the waits of a test that has failed.


# --- the surface ----------------------------------------------------------------------------------


def public_names(thing):
    return {name for name in dir(thing) if not name.startswith("_")}


def test_every_asyncio_class_has_a_blocking_one_with_all_of_its_names():
    with_coroutines = {
        name: kind
        for name, kind in inspect.getmembers(aspen.client)
        if inspect.isclass(kind) and inspect.getmembers(kind, inspect.iscoroutinefunction)
    }
    del with_coroutines["NodeClient"]  # The administrative client exists only for asyncio.
    assert len(with_coroutines) >= 9
    for name, kind in with_coroutines.items():
        wrapper = getattr(sync, "SyncClient" if name == "Client" else name)
        for method_name, method in inspect.getmembers(kind, inspect.isfunction):
            if not method_name.startswith("_"):
                parameters = set(inspect.signature(getattr(wrapper, method_name)).parameters)
                assert "options" in parameters or parameters >= set(inspect.signature(method).parameters)


def is_asynchronous(value):
    has_coroutines = not inspect.isroutine(value) and inspect.getmembers(
        type(value), inspect.iscoroutinefunction
    )
    public_coroutines = [name for name, _ in has_coroutines or () if not name.startswith("_")]
    return (
        inspect.isawaitable(value)
        or hasattr(value, "__anext__")
        or hasattr(value, "__aenter__")
        or bool(public_coroutines)
    )


def test_nothing_returns_an_asyncio_object(client, session):
    """Calls every method and reads every attribute of every blocking class."""
    arguments = {"ttl_ms": 60_000, "limit": 1, "parties": 1, "lease": 1, "seconds": 0, "start": 1}
    arguments |= {"revision": 1, "queue": b"surface/", "instance": INSTANCE, "pieces": b"", "method": "GET"}
    arguments |= {"path": "/healthz", "compares": [], "success": [], "client": client, "session": session}
    # These would wait for something, or end the objects that the other calls need.
    waiting = {"wait_renewed", "wait_lost", "wait_changed", "wait_deleted", "changed", "gone", "wait_leader"}
    ending = {"close", "revoke", "abandon"}

    def call(function, signature, name):
        required = [
            each.name
            for each in inspect.signature(signature).parameters.values()
            if each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD and each.name != "self"
        ]
        return function(*(arguments.get(each, f"surface-{name.lower()}") for each in required))

    kinds = [kind for kind in vars(sync).values() if inspect.isclass(kind) and hasattr(kind, "_kind")]
    objects = [client, session]
    objects += [call(kind, kind._kind, kind.__name__) for kind in kinds if kind not in (SyncClient, Session)]
    assert len(objects) >= 9
    returned = set()
    for wrapper in objects:
        for name in sorted((public_names(wrapper) | public_names(wrapper.calls)) - {"calls"}):
            value = getattr(wrapper, name)
            if inspect.ismethod(value):
                assert value.__self__ is wrapper, name  # It isn't a method of the asyncio object.
                if name in waiting | ending:
                    assert value.__code__ is SyncClient.get.__code__ or name == "close"
                    continue
                try:
                    value = call(value, value, "call")
                except errors.AspenError, TypeError, AttributeError, RuntimeError:
                    continue  # The method has run, and rejected the arguments.
                returned.add(name)
            assert not is_asynchronous(value), f"{type(wrapper).__name__}.{name}"
    assert returned >= {"kv_follow", "kv_put", "while_alive", "while_held", "keep", "instances", "pages"}


def test_blocking_class_refuses_an_asyncio_client(client):
    with pytest.raises(TypeError, match=r"from aspen\.client\.sync"):
        Services(client.calls)


def test_arguments_are_iterated_in_the_calling_thread(client):
    client.put("source", "1")
    client.kv_batch((key, client.get("source").value) for key in ["copy"])
    zones = NodeZones(client)
    zones.import_zone("a.test", io.BytesIO(b"@ 60 SOA ns.example. admin 1 2 3 4 5\n@ 60 NS ns.example.\n"))
    assert client.get("copy").value == b"1"
    assert b"ns.example." in b"".join(zones.export_parts("a.test"))


def test_blocking_call_from_the_clients_own_loop_is_refused(client):
    async def nested():
        client.get("key")

    with pytest.raises(RuntimeError, match="own event loop"):
        client.run(nested())


def test_client_works_inside_another_event_loop(client):
    async def main():
        return client.increment("in-a-loop")

    assert asyncio.run(main()) == 1


def all_errors(kind=errors.AspenError):
    yield kind
    for subclass in kind.__subclasses__():
        if subclass.__module__.startswith("aspen."):
            yield from all_errors(subclass)


def test_every_error_can_be_pickled_and_copied():
    for module in ("aspen.cli.failures", "aspen.dns.client", "aspen.raft.core.state"):
        pkgutil.resolve_name(module)
    samples = {"int": 7, "OSError": OSError(1, "x"), "str | Message": errors.Message("long", "short")}
    for kind in set(all_errors()):
        if not inspect.getfile(kind).endswith(".py"):
            continue  # Compiled errors have no signature. Only the Raft core has some, and it handles them.
        parameters = list(inspect.signature(kind.__init__).parameters.values())[1:]
        positional = [each for each in parameters if each.kind is not each.KEYWORD_ONLY]
        error = kind(
            *(
                samples.get(each.annotation, "text")
                for each in positional
                if each.kind is not each.VAR_KEYWORD
            )
        )
        error.add_note("a note")
        for clone in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
            assert (type(clone), clone.message, vars(clone)) == (kind, error.message, vars(error))


# --- losses ---------------------------------------------------------------------------------------


def test_lost_blocks_like_a_threading_event(client, pool):
    with Session(client, ttl_ms=OUTLASTS_STALL_MS) as session:
        waiter = pool.submit(session.lost.wait)
        assert (session.lost.wait(0.05), session.lost.wait(0), waiter.done()) == (False, False, False)
        with session.while_alive() as lost:
            assert not lost.is_set()
    assert waiter.result(WAIT_S) is True
    with pytest.raises(ClientUnavailable, match="lost"), session.while_alive():
        pytest.fail("the block was entered")


def test_deposed_leader_is_told_and_follower_sees_the_next(client, session, pool):
    first, second = Election(session, "deposed"), Election(session, "deposed")
    term = first.campaign("first")
    successor = pool.submit(first.wait_leader, after=term)
    pool.submit(second.campaign, "second")

    def lead():
        with first.while_held() as lost:
            assert not lost.wait(0.05)
            client.delete(first.key)
            assert lost.wait(WAIT_S)

    with pytest.raises(ClientUnavailable) as failure:
        lead()
    assert (failure.value.code, successor.result(WAIT_S).value) == ("lock_lost", b"second")


# --- closing --------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["watch", "kv_watch", "kv_follow"])
def test_another_thread_stops_a_single_watch(client, pool, method):
    start = client.put(method, "1").revision
    options = {} if method == "kv_follow" else {"start": start}
    stopped, other = (getattr(client, method)(key=method, **options) for _ in range(2))
    has_begun = threading.Event()
    reader = pool.submit(lambda: [has_begun.set() for _ in stopped])
    assert has_begun.wait(WAIT_S)
    stopped.close()
    assert reader.result(WAIT_S)
    client.put(method, "2")
    with other:
        assert any(change.value == b"2" for event in other for change in event.changes)
    assert list(other) == []


def test_close_ends_what_other_threads_wait_for(url, session, pool):
    Lock(session, "closing").acquire()
    client = SyncClient(url)
    own = Session(client, ttl_ms=OUTLASTS_STALL_MS)
    own.start()
    client.kv_batch({"closing-a": "1", "closing-b": "2"})
    export = client.kv_export_folder("closing-")
    next(export)
    Services(client).keep("closing", "a", INSTANCE)
    lock = pool.submit(Lock(own, "closing").acquire)
    lost = pool.submit(own.lost.wait)
    watch = pool.submit(list, client.watch("quiet/"))
    wait_until(lambda: len(client.scan("closing/").entries) == 2, "the second lock is waiting")
    client.close()
    client.close()
    assert (watch.result(WAIT_S), lost.result(WAIT_S), own.valid) == ([], True, False)
    assert not Services(session.client).instances("closing").instances
    for call in (lambda: lock.result(WAIT_S), lambda: client.get("key"), lambda: next(export)):
        with pytest.raises(RuntimeError, match="closed"):
            call()


def test_dropped_client_keeps_its_lock(url, client):
    def acquire_and_forget():
        session = Session(SyncClient(url), ttl_ms=OUTLASTS_STALL_MS)
        session.start()
        Lock(session, "forgotten").acquire()
        return weakref.ref(session.client)

    reference = acquire_and_forget()
    gc.collect()
    assert reference().scan("forgotten/").entries
    reference().close()


# --- services -------------------------------------------------------------------------------------


def test_registration_runs_blocking_checks_and_callbacks(client):
    services = Services(client)
    seen = []

    def on_change(instance):
        seen.append((instance.passing, instance.output, len(services.list_all().services) > 0))

    client.put("healthy", "yes")
    check = lambda: client.get("healthy").value == b"yes"  # noqa: E731
    with services.keep("web", "a", INSTANCE, check, ttl_ms=3_000, on_change=on_change):
        assert [instance.id for instance in services.instances("web").instances] == ["a"]
        wait_until(lambda: (True, "", True) in seen, "the check passes")
        client.delete("healthy")
        wait_until(lambda: "ClientNotFound" in seen[-1][1], "the exception fails the check")
        client.put("healthy", "yes")
        wait_until(lambda: seen[-1][0], "the check passes again")
    assert not services.instances("web").instances


def test_hung_check_fails_and_delays_neither_calls_nor_close(client):
    services = Services(client)
    release = threading.Event()
    with services.keep("hung", "a", INSTANCE, release.wait, ttl_ms=3_000):
        assert "no answer" in services.instances("hung").instances[0].output
    release.set()


def test_first_error_of_a_registration_is_raised(client):
    with pytest.raises((ClientError, errors.InputError)):
        Services(client).keep("not a label", "a", INSTANCE)
    with pytest.raises(ClientNotFound):
        Services(client).remove("web", "absent")


# --- processes ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "mode", ["threads", "gevent", pytest.param("late-gevent", marks=pytest.mark.nightly)]
)
def test_hosted(url, mode):
    """Runs the scenarios of `hosted.py`, which need a process of their own."""
    by_name = url.replace("127.0.0.1", "localhost")
    done = subprocess.run(
        [sys.executable, HOSTED, mode, by_name], capture_output=True, text=True, timeout=120
    )
    assert (done.returncode, done.stderr, done.stdout) == (0, "", "done\n")
