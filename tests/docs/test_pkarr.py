"""Runs the examples of docs/how-to/pkarr.md and docs/reference/pkarr-relay.md against a node."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from aspen.base.z32 import decode_key
from aspen.identity import Identity
from aspen.pkarr.core.records import build_message
from tests.support.cli.documented import ROOT, blocks, blocks_for, run
from tests.support.cli.runner import aspen
from tests.support.dns.forwarding import ScriptedResolver
from tests.support.e2e.clients import sign, texts
from tests.support.e2e.cluster import running, wait_settled
from tests.support.pkarr import dht_nodes
from tests.support.programs import needs
from tests.support.real_node import real_node, url_of
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.slow

GUIDE = "how-to/pkarr.md"
REFERENCE = "reference/pkarr-relay.md"


@needs("curl")
def test_documented_commands_work(request, single_node, tmp_path):
    documented = blocks_for(request)
    publish, from_file, delete, listing = documented[GUIDE]
    (inspect,) = documented[REFERENCE]
    steps = (publish, inspect, from_file, listing, delete)
    printed = [run(block, tmp_path, single_node.ports) for block in steps]
    assert "signature verified" in printed[0]
    assert "answer 1 of 1: " in printed[1]
    assert "deleted all records of" in printed[4]
    key = printed[0].splitlines()[0]
    assert printed[2].startswith(f"{key}\npublished")
    assert [row.split("\t")[0] for row in printed[3].splitlines()] == ["key", key, "key", key, "key"]
    assert single_node.request("GET", f"/pkarr/{key}").status == 404


def test_node_exchanges_packets_with_the_dht(request, tmp_path):
    """The DHT consists of libtorrent nodes on loopback."""
    (turn_on,) = blocks_for(request)[GUIDE]
    with dht_nodes.running() as dht:
        bootstrap = {"ASPEN_DNS_SERVER_DHT_BOOTSTRAP_NODES": f"{dht[0]},{dht[1]}"}
        stranger = Identity.generate()
        dht[3].put(stranger.seed, build_message(stranger.endpoint_id, ['@ TXT "only in the DHT"']))
        with running(tmp_path, 1, settings=bootstrap) as (node,):
            run(turn_on, tmp_path, node.ports)
            node.stop()
            node.start()
            wait_settled(node)
            found = wait_until(lambda: texts(node.dig(f"{stranger.z32}.aspen.local")), "the key resolves", 30)
            assert found == ['"only in the DHT"']

            packet = sign("addr=192.0.2.7:7")
            assert node.request("PUT", f"/{packet.z32}", packet.payload).status == 204
            wait_until(lambda: dht[7].get(packet.identity.endpoint_id), "the packet is in the DHT", 30)


@needs("dig")
async def test_bare_keys_resolve(request, tmp_path):
    settings, commands = blocks_for(request)[GUIDE]
    stranger = Identity.generate()
    async with AsyncExitStack() as stack:
        dht = stack.enter_context(dht_nodes.running())
        dht[3].put(stranger.seed, build_message(stranger.endpoint_id, ["@ A 192.0.2.80"]))
        resolver = ScriptedResolver()
        await resolver.start(stack)
        settings = settings.replace("10.0.0.53", resolver.address).replace("10.0.0.0/8", "127.0.0.0/8")
        section = {"dht_bootstrap_nodes": [str(dht[0]), str(dht[1])]}
        async with real_node(tmp_path, dns=section) as node:
            await asyncio.to_thread(aspen, *settings.split()[1:], "--addr", url_of(node))
        node = await stack.enter_async_context(real_node(tmp_path, dns=section))
        commands = commands.replace("@192.0.2.1", "@{} -p {}".format(*node.dns_address))
        for_key, for_other_name = commands.replace("<key>", stranger.z32).splitlines()

        async def output_of(command: str) -> str:
            process = await asyncio.create_subprocess_shell(command, stdout=asyncio.subprocess.PIPE)
            stdout, _ = await process.communicate()
            return stdout.decode()

        assert await eventually(lambda: output_of(for_key), "the key resolves") == "192.0.2.80\n"
        assert await output_of(for_other_name.replace("www.example.org", "www.public"))
        forwarded = {str(query.question[0].name) for query in resolver.queries}
        assert forwarded & {"www.public.", f"{stranger.z32}."} == {"www.public."}


def test_python_example_fetches_a_packet(single_node, tmp_path):
    script = "aspen pkarr publish --key bob.key '@ A 192.0.2.1' >/dev/null; aspen pkarr show bob.key"
    key = run(script, tmp_path, single_node.ports).strip()
    (code,) = (block.code for block in blocks(ROOT / "docs" / REFERENCE) if block.language == "python")
    example = {}
    exec(code, example)
    url = f"http://127.0.0.1:{single_node.ports['http']}/pkarr"
    assert asyncio.run(example["fetch_packet"](url, decode_key(key))).z32 == key
