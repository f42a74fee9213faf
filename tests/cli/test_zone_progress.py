"""Operations on whole zones report their progress, and commands show it only on a terminal."""

import asyncio
import io
import itertools
import re
from contextlib import asynccontextmanager, redirect_stderr

import pytest

from aspen.cli.root import app
from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from tests.support.node_handle import quiet_node
from tests.support.real_node import url_of
from tests.support.state.zone_helpers import HEAD, load_zone
from tests.support.waiting import eventually, wait_until

ZONE = "zone.example"
HOSTS = "".join(f"h{number} A 192.0.2.1\n" for number in range(996))
RECORDS = 1_000


@asynccontextmanager
async def node_with_client(folder):
    async with quiet_node(folder) as node, NodeClient(url_of(node.node)) as client:
        node.remote = NodeZones(client)
        yield node


@pytest.fixture
async def node(tmp_path):
    async with node_with_client(tmp_path / "node") as node:
        await load_zone(node, HOSTS)
        yield node


async def readings_during(node, operation):
    """Return the progress before each of the operation's proposals, by phase."""
    readings = []

    async def propose(command):
        readings.append(await node.remote.progress(ZONE))
        return await node.propose(command)

    node.instead = propose
    await operation
    assert await node.remote.progress(ZONE) is None
    by_phase = itertools.groupby(filter(None, readings), lambda reading: reading["phase"])
    return {phase: [(each["done"], each["total"]) for each in group] for phase, group in by_phase}


async def test_signing_counts_records_and_then_the_nsec3_chain(node):
    readings = await readings_during(node, node.remote.secure(ZONE, {"denial": "nsec3"}))
    assert list(readings) == ["signing", "linking"]
    done, total = readings["signing"][0]
    assert 0 < done < total == RECORDS
    assert readings["linking"][-1] == (998, 998)


async def test_a_received_transfer_gives_the_total(node, tmp_path):
    async with node_with_client(tmp_path / "secondary") as secondary:
        transfer = secondary.remote.make_secondary(ZONE, [f"127.0.0.1:{node.dns_address[1]}"])
        readings = await readings_during(secondary, transfer)
    assert list(readings) == ["receiving", "storing"]
    assert readings["storing"][-1] == (RECORDS, RECORDS + 1)  # The SOA record is received twice.


@pytest.mark.parametrize("is_terminal", [True, False])
@pytest.mark.parametrize(
    ("command", "label"),
    [("import", "records stored"), ("secure", "records signed"), ("export", "lines exported")],
)
async def test_commands_draw_only_on_a_terminal(node, tmp_path, monkeypatch, command, label, is_terminal):
    monkeypatch.setattr("aspen.cli.zone.progress.CLIENT_PROGRESS_DELAY_MS", 0)
    monkeypatch.setenv("TERM", "xterm")
    screen = io.StringIO()
    screen.isatty = lambda: is_terminal
    export_parts = NodeZones.export_parts

    def is_drawn():
        return bool(re.search(f"{label}: [1-9]", screen.getvalue()))

    async def propose_when_drawn(proposal):
        if is_terminal and await node.remote.progress(ZONE):
            await eventually(is_drawn)
        return await node.propose(proposal)

    async def export_until_drawn(*arguments, **options):
        async for chunk in export_parts(*arguments, **options):
            yield chunk
        wait_until(lambda: is_drawn() or not is_terminal, "the bar is drawn")

    node.instead = propose_when_drawn
    monkeypatch.setattr(NodeZones, "export_parts", export_until_drawn)
    (file := tmp_path / "zone").write_text(HEAD.format(2) + HOSTS)
    arguments = {"import": [str(file), "--replace"], "export": [str(file)], "secure": []}[command]
    with redirect_stderr(screen):
        line = ["zone", command, ZONE, *arguments, "--addr", url_of(node.node)]
        assert not await asyncio.to_thread(app, line, standalone_mode=False)
    assert (is_drawn(), "\x1b" in screen.getvalue()) == (is_terminal, is_terminal)
