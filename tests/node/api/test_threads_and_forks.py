"""An embedded node can be called from other threads, and isn't disturbed by forked children."""

import asyncio
import inspect
import os
import signal
import threading
import warnings
from contextlib import aclosing

import pytest

import aspen.api
from aspen.api import KvClient, RaftControlClient, ViewClient, WriteCommand
from aspen.errors import KeyValueStoreError
from aspen.state.store.environment import DataDirectoryLock
from tests.support.real_node import real_node


def fork() -> int:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # The process has threads.
        return os.fork()


async def test_calls_from_another_thread_run_in_the_loop_of_the_node(tmp_path, monkeypatch):
    async def use(node) -> None:
        kv = KvClient(node)
        revision = (await kv.write(WriteCommand.Set("k", "first"))).revision
        async with aclosing(kv.watch(key="k", after=revision)) as watch:
            waiting = asyncio.ensure_future(anext(watch))
            await kv.write(WriteCommand.Set("k", "second"))
            assert (await waiting)[1][0].entry.value == b"second"
        with pytest.raises(KeyValueStoreError.NotFound):
            await kv.read("missing")
        await kv.keep_alive((await kv.grant(10_000)).lease)
        await ViewClient(node).set_view("lan", networks=["192.0.2.0/24"])
        await RaftControlClient(node).current_state()
        await node.shutdown()

    async with real_node(tmp_path) as node:
        threads = set()
        propose = node.consensus.propose

        def noting_the_thread(*args, **kwargs):
            threads.add(threading.current_thread())
            return propose(*args, **kwargs)

        monkeypatch.setattr(node.consensus, "propose", noting_the_thread)
        await asyncio.to_thread(asyncio.run, use(node))
        assert threads == {threading.current_thread()}
        assert node.parts.closed.is_set()


def test_every_call_of_every_client_is_handed_over():
    clients = [value for name, value in vars(aspen.api).items() if name.endswith("Client")]
    assert KvClient in clients
    for client in clients:
        for name, method in inspect.getmembers(client, inspect.isfunction):
            assert name.startswith("_") or "home_loop" in method.__code__.co_filename, (client, name)


def test_call_after_the_loop_has_ended_is_refused(tmp_path):
    async def start_and_stop() -> KvClient:
        async with real_node(tmp_path, settle=False) as node:
            return KvClient(node)

    kv = asyncio.run(start_and_stop())
    with pytest.raises(RuntimeError, match="no longer running"):
        asyncio.run(kv.write(WriteCommand.Set("k", "v")))


async def test_call_in_a_forked_child_is_refused(tmp_path):
    async with real_node(tmp_path) as node:
        kv = KvClient(node)
        if (child := fork()) == 0:
            try:
                kv.read("k").send(None)
            except RuntimeError as error:
                os._exit(0 if "forked process" in str(error) else 2)
            finally:
                os._exit(1)
        assert (await asyncio.to_thread(os.waitpid, child, 0))[1] == 0


def test_forked_child_does_not_keep_the_data_directory_locked(tmp_path):
    lock = DataDirectoryLock(tmp_path)
    if (child := fork()) == 0:
        signal.pause()
        os._exit(0)
    try:
        lock.release()
        DataDirectoryLock(tmp_path).release()
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
