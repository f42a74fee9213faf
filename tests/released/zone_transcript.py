"""Prints what a node proposes and responds during a seeded sequence of zone operations.

    python zone_transcript.py FOLDER LEVEL SEED STEPS

It runs with the code of a release as well as the current code, so it imports nothing from `tests`. The clock,
the keys and the stage IDs are fixed. Set PYTHONHASHSEED too, because some commands list the items of a set.

RELEASES names the release that is compared, followed by all later ones. Each allowance for an intended
difference names the last release that needs it, so the comparison with a new release starts without any.
"""

import asyncio
import gc
import importlib
import io
import json
import os
import random
import re
import runpy
import sys
import time
from contextlib import contextmanager, nullcontext, redirect_stdout
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, patch

import aiohttp
import dns.asyncquery
import dns.update
import msgspec
import structlog
from zone_operations import SET_UP, Operations, Request

import aspen
import aspen.node.zones
from aspen import limits
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.node import bootstrap_node, replication
from aspen.state.level import cluster_level
from aspen.state.settings import SettingPut

NOW_MS = 1_800_000_000_000
FIRST_INDEX = 40
"""Revisions are log indexes, so the operations must start at the same one."""
RELEASES = os.environ["RELEASES"].split()
IS_CURRENT = str(Path(aspen.__file__).parents[1]) == os.environ["CURRENT_TREE"]
FIELDS_ADDED_AFTER = {
    "714f7384": {
        "secondaries": ("private_zones",),
        "query_acl": ("views",),
        "reason": ("summary", "data", "target"),
        "waits_for": ("parent_problem", "parent_server"),
        "steps": ("needs_signed_parent", "warning_summaries", "denial", "nsec3param", "had_nsec3"),
    },
    "0.3.0": {"steps": ("chain", "is_paused"), "query_acl": ("include_generated",)},
}
"""By the last release that doesn't send them, and by a field that identifies the objects that have them."""
REPAIRS_DELEGATIONS = RELEASES[0] == "0.3.0"
TOKEN = "the admin token of this transcript"


def imitates(release: str) -> bool:
    """Return whether this is the current code, and is compared with `release` or an earlier one."""
    return IS_CURRENT and release in RELEASES


def fix_environment(level: int, seed: int) -> None:
    rng = random.Random(seed)
    system_random = os.urandom

    def urandom(size: int) -> bytes:
        caller = sys._getframe(1).f_globals["__name__"]
        return rng.randbytes(size) if caller.startswith(("aspen.zones", "nacl")) else system_random(size)

    os.urandom = urandom
    aspen.cluster.clock.ClusterClock.wall_ms = lambda _: NOW_MS
    time.time = lambda: NOW_MS / 1_000
    replication.LEVEL = level
    limits.CLUSTER_LEVEL_WAIT_MS = 1
    limits.CLUSTER_LEVEL_FAST_CHECK_MS = 1
    limits.ZONE_STAGE_RETRY_MS = 0
    # With these limits, 120 records take the paths of a very large change and of its undo.
    aspen.state.zone_cost.ZONE_EDIT_CHANGES = 200
    limits.ZONE_UPDATE_CHANGES = 110
    # The versions retry and report a failing ALIAS at different times. 714f7384 writes one zone at a time.
    limits.ALIAS_RETRY_MS = limits.ALIAS_RECHECK_MS = limits.WORK_RETRY_MS = 1
    limits.WORK_RETRY_MAX_MS = 1
    limits.WORK_OVERDUE_MS = limits.WORK_PATIENCE_MS = 86_400_000
    limits.ALIAS_CONCURRENT_ZONES = 1
    aspen.node.zones.Aliases.report_failures = AsyncMock()
    if imitates("714f7384"):
        importlib.import_module("zone_corrections").switch_off()
    if imitates("0.3.0"):
        corrections = importlib.import_module("zone_corrections")
        corrections.omit_new_warnings()
        corrections.allow_alias_races()
        corrections.hide_omitted_placeholders()
        corrections.activate_unchanged_imports()
        corrections.delete_whole_delegations()
        # These releases stage signatures in smaller chunks.
        patch("aspen.zones.signing.job._CHUNK_RECORDS", limits.ZONE_STAGE_RECORDS // 8).start()
    if imitates("0.5.0"):
        importlib.import_module("zone_corrections").restart_serials()
    if imitates("0.4.0"):
        importlib.import_module("zone_corrections").omit_import_rules()
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))


def node_config(folder: Path) -> ClusterBootstrapConfig:
    return ClusterBootstrapConfig(
        data_dir=folder,
        node_id=1,
        init=True,
        cookie="the cluster secret of this transcript",
        admin_token=TOKEN,
        host="127.0.0.1",
        http_addr="127.0.0.1:0",
        quic_port=0,
        iroh=IrohConfig(enable_mdns=False),
        dns_server=DnsServerConfig(dns_port=0),
    )


async def settle(node, level: int) -> None:
    """Wait for the node's own writes, and stop the tasks that would make more."""
    await node.leader_task_runner.stop()
    while True:
        await asyncio.sleep(0.01)
        if cluster_level(node.settings) == level and node.settings.get("member/1"):
            break
    while node.consensus.driver.applied_index < FIRST_INDEX:
        await node.proposer.propose(SettingPut("padding", b""))


async def alias_task(node):
    """Return a function that updates the ALIAS records at a given second."""
    if not hasattr(node, "aliases"):  # This is 714f7384.
        updater = next(each for each in gc.get_objects() if type(each).__name__ == "AliasUpdater")
        return lambda at_s: updater.local_task.run(NOW_MS, 1_000 * at_s)
    tasks = runpy.run_path(str(Path(__file__).parents[1] / "support/state/alias_tasks.py"))["AliasTasks"]
    await node.aliases.close()
    return partial(tasks(node).run, compares_result=False)


def delegation_task():
    """Return a function that runs the leader's repair of delegations.

    0.3.0 leaves some edits to that repair, which a request now makes itself. They must be the same commands.
    """
    if not REPAIRS_DELEGATIONS:
        return AsyncMock()
    (rollovers,) = (each for each in gc.get_objects() if type(each).__name__ == "KeyRollovers")
    return lambda: rollovers._repair_delegations([signer.apex for signer in rollovers._signers.signed()])


def with_sorted_aliases(part):
    """Sort the ALIAS settings within a decoded command. Their order has no meaning."""
    if not isinstance(part, list):
        return part
    if all(isinstance(item, list) and len(item) > 1 and str(item[1]).startswith("alias/") for item in part):
        return sorted(part, key=lambda setting: setting[1])
    return [with_sorted_aliases(item) for item in part]


def print_proposals(node) -> None:
    propose = node.consensus.propose

    async def printing(encoded: bytes, **options):
        command = msgspec.msgpack.decode(encoded)
        assert msgspec.msgpack.encode(command) == encoded
        print("proposed", msgspec.msgpack.encode(with_sorted_aliases(command)).hex())
        return await propose(encoded, **options)

    node.consensus.propose = printing


@contextmanager
def sorted_output():
    with redirect_stdout(io.StringIO()) as output:
        yield
    sys.stdout.writelines(sorted(output.getvalue().splitlines(keepends=True)))


def without_new_fields(text: str) -> str:
    """Drop the fields that the release doesn't send from a JSON response, and keep every other byte."""
    added = [
        each
        for release in filter(imitates, FIELDS_ADDED_AFTER)
        for each in FIELDS_ADDED_AFTER[release].items()
    ]

    def drop(fields: dict) -> dict:
        new = {name for marker, names in added if marker in fields for name in names}
        return {name: value for name, value in fields.items() if name not in new}

    whole, reduced = json.loads(text), json.loads(text, object_hook=drop)
    if reduced == whole:
        return text
    assert msgspec.json.encode(whole).decode() == text
    return msgspec.json.encode(reduced).decode()


def released_preview(path: str):
    """In 0.3.0, a dry run of an import counts a delegation as removed, although the cluster restores it."""
    if REPAIRS_DELEGATIONS and re.match(r"/v1/dry-run/zones/signed\.test/(import|undo)", path):
        return patch("aspen.zones.edit.delegations.Delegations.repair", AsyncMock())
    return nullcontext()


async def send(session: aiohttp.ClientSession, request: Request, repair_delegations=None) -> None:
    method, path, body = request
    data = json.dumps(body) if isinstance(body, dict) else body
    print("request", method, path, repr(data)[:500])
    with released_preview(path):
        async with session.request(method, path, data=data) as response:
            text = await response.text()
    assert response.status != 500, text
    if repair_delegations is not None:
        await repair_delegations()
    if response.status >= 400:  # The wording of an error may change. The PowerDNS API has nothing else.
        error = {} if path.startswith("/api") else json.loads(text)
        text = str([error.get(field) for field in ("error", "rule", "record")])
    elif text and response.content_type == "application/json":
        text = without_new_fields(text)
    text = re.sub(r'[^"]*needs feature level[^"]*', "level_too_low", text)
    print("response", response.status, repr(text))


async def main(folder: Path, level: int, seed: int, steps: int) -> None:
    fix_environment(level, seed)
    async with await bootstrap_node(node_config(folder)) as node:
        await settle(node, level)
        follow_aliases = await alias_task(node)
        repair_delegations = delegation_task()
        print_proposals(node)
        operations = Operations(random.Random(seed))
        url = "http://{}:{}".format(*node.http.address)
        async with aiohttp.ClientSession(url, headers={"Authorization": f"Bearer {TOKEN}"}) as session:
            for request in SET_UP:
                await send(session, request, repair_delegations)
            for step in range(steps):
                for operation in operations.next():
                    if isinstance(operation, dns.update.UpdateMessage):
                        host, port = node.dns_address
                        response = await dns.asyncquery.tcp(operation, host, port=port)
                        await repair_delegations()
                        print("update", repr(operation.to_text()), response.rcode())
                    else:
                        await send(session, operation, repair_delegations)
                if step % 5 == 0:
                    with sorted_output():  # 714f7384 deletes all replaced aliases before it writes any zone.
                        await follow_aliases(step)


if __name__ == "__main__":
    print(Path(aspen.__file__).parents[1])
    asyncio.run(main(Path(sys.argv[1]), *map(int, sys.argv[2:])))
