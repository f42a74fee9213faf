"""Tests for the sampling profiler and its flame graph."""

import asyncio
import threading
import xml.etree.ElementTree as ET

import pytest

from tests.support.cli.runner import aspen
from tests.support.http.http_fakes import Client
from tests.support.real_node import real_node, set_limit

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

PROFILE = "/v1/cluster/profile"


def burn(stop: threading.Event) -> None:
    while not stop.is_set():
        sum(range(1_000))


def sleep_until(stop: threading.Event) -> None:
    stop.wait()


async def test_profile_samples_busy_threads_only(tmp_path):
    stop = threading.Event()
    threads = [threading.Thread(target=act, args=(stop,)) for act in (burn, sleep_until)]
    async with real_node(tmp_path) as node:
        at_once = await Client(node.http.address).post(PROFILE, {"seconds": 1e-9}, Connection="close")
        assert at_once.json["sampling_rounds"] == 0
        for thread in threads:
            thread.start()
        try:
            profile = (
                await Client(node.http.address).post(PROFILE, {"seconds": 0.5}, Connection="close")
            ).json
        finally:
            stop.set()
            for thread in threads:
                thread.join()
    assert 0.5 <= profile["seconds"] < 60
    assert profile["samples"] == sum(profile["stacks"].values()) == sum(profile["parts"].values()) > 0
    names = {each["name"].rpartition(":")[2]: each for each in profile["functions"]}
    assert names["burn"]["total"] >= names["burn"]["own"] > 0.25 * profile["sampling_rounds"]
    assert names["burn"]["place"].endswith(f"test_profiler.py:{burn.__code__.co_firstlineno}")
    assert "sleep_until" not in names
    assert any(stack.endswith(":burn") for stack in profile["stacks"])


async def test_profile_stops_with_the_node(tmp_path, monkeypatch):
    set_limit(monkeypatch, "SHUTDOWN_MS", 100)
    async with real_node(tmp_path) as node:
        clients = [Client(node.http.address) for _ in range(2)]
        asking = [asyncio.create_task(each.post(PROFILE, {"seconds": 60})) for each in clients]
        assert (await next(asyncio.as_completed(asking))).error == (503, "overloaded")
    await asyncio.gather(*asking, *(each.close() for each in clients), return_exceptions=True)
    await asyncio.wait_for(asyncio.get_running_loop().shutdown_default_executor(), 30)


def test_flame_graph_geometry(fake_node, tmp_path):
    stacks = {"a:run;b:<left>": 3, "a:run;c:right": 1}
    fake_node.documents[PROFILE] = {"stacks": stacks, "samples": 4, "seconds": 1}
    aspen("cluster", "profile", "--flame", f"{tmp_path}/a.svg", "--json", "--addr", fake_node.url)
    groups = ET.parse(tmp_path / "a.svg").findall(".//{*}g")
    bars = {bar.findtext("{*}title").partition(": ")[0]: bar.find("{*}rect") for bar in groups}
    places = {name: [float(bar.get(each)) for each in ("x", "y", "width")] for name, bar in bars.items()}
    (x, y, width) = places["a:run"]
    left = places["b:<left>"]
    right = places["c:right"]
    assert left[1] < y
    assert (left, right) == ([x, left[1], 0.75 * width], [0.75 * width, left[1], 0.25 * width])
