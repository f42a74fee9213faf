"""The types of the clients agree with what a node sends, and mypy rejects the keys that they lack."""

import inspect
import re
import subprocess
import sys
from typing import get_overloads

import msgspec
import pytest

from aspen.client import Client, NodeClient, responses
from aspen.client import zones as client_module
from aspen.client.zones import DryRunZones, NodeZones
from aspen.errors import ClientCompareFailed
from aspen.operations import kv_responses, kv_types
from tests.support.cli.documented import ROOT
from tests.support.real_node import node_in_thread, url_of

pytestmark = pytest.mark.thorough


def test_methods_are_annotated_with_the_response_of_their_operation():
    checked = set()
    for name, method in inspect.getmembers(NodeZones, inspect.isfunction):
        source = inspect.getsource(method)
        annotated = re.findall(r"(?:->|:) responses\.(\w+)", source)
        for module, operation in re.findall(r"[(\[]\s*(zones|bulk|reverse|views)\.([A-Z_]+)\b", source):
            answer = getattr(getattr(client_module, module), operation).answer
            if annotated:
                assert answer.__qualname__ in annotated, name
                checked.add(name)
    assert checked >= {"show", "pages", "import_zone", "replace_address", "set_view"}


@pytest.mark.parametrize("client", [Client, NodeClient, NodeZones])
def test_no_method_returns_untyped_json(client):
    untyped = {
        name
        for name, method in inspect.getmembers(client, inspect.isfunction)
        if not name.startswith("_")
        for signature in get_overloads(method) or [method]
        if re.search(r"\b(Any|Json|object)\b", signature.__annotations__["return"])
    }
    assert untyped <= {"json"}  # It takes any path, rather than an operation.


def generated_name(declared):
    return declared.__qualname__.removeprefix("_")


def test_admin_methods_use_the_types_of_their_operation():
    checked = set()
    for name, method in inspect.getmembers(NodeClient, inspect.isfunction):
        source = inspect.getsource(method)
        for module, constant in re.findall(r"perform\(\s*(admin|grants)\.(\w+)", source):
            operation = getattr(getattr(inspect.getmodule(method), module), constant)
            assert f'"responses.{generated_name(operation.answer)}"' in source, name
            if operation.body is not None:
                assert f"requests.{generated_name(operation.body.kind)}" in source, name
            checked.add(name)
    assert checked >= {"status", "profile", "token_put", "grants"}


@pytest.mark.parametrize(
    ("sent", "decoded"),
    [
        ("Entry", "KvEntry"),
        ("EntryOfScan", "KvEntry"),
        ("Page", "KvScan"),
        ("OperationResult", "TxnOutcome"),
        ("TxnAnswer", "TxnResult"),
        ("WatchedChange", "Change"),
    ],
)
def test_key_value_responses_have_the_fields_that_clients_decode(sent, decoded):
    sent_fields = getattr(kv_responses, sent).__struct_fields__
    decoded_fields = getattr(kv_types, decoded).__struct_fields__
    assert set(sent_fields) == set(decoded_fields)


def test_both_kinds_of_watch_events_are_decoded_as_changes():
    changes = kv_responses.ChangesEvent.__struct_fields__
    progress = kv_responses.ProgressEvent.__struct_fields__
    decoded = kv_types.Changes.__struct_fields__
    assert set(decoded) == {*changes, "stalled"}
    assert set(progress) & set(decoded) == {"revision", "stalled"}


def assert_has_type(response, kind):
    assert msgspec.convert(response, kind) == response  # The conversion would drop an undeclared key.


def test_responses_have_their_generated_types(tmp_path):
    change = {"op": "set", "name": "www", "type": "A", "data": ["192.0.2.1"], "comments": [{"content": "x"}]}

    async def scenario(node):
        async with NodeClient(url_of(node)) as client:
            zones = NodeZones(client)
            created = await zones.create({"name": "a.test", "nameservers": ["ns.example."]})
            assert_has_type(created, responses.ZoneDetails)
            dry_run = DryRunZones(client, {})
            await dry_run.change("a.test", [change])
            assert_has_type(dry_run.report, responses.DryRun)
            assert_has_type(await dry_run.check("a.test"), responses.ZoneChecked)
            assert_has_type(await zones.change("a.test", [change], ptr=True), responses.RecordsChanged)
            assert_has_type(await zones.records("a.test"), list[responses.UserRRset])
            assert_has_type(await zones.history("a.test"), responses.ChangeList)
            assert_has_type(await zones.secure("a.test"), responses.SigningStatus)
            keys = await zones.signing_keys("a.test", private=True)
            assert_has_type(keys, list[responses.SigningKeyDetails])

            assert_has_type(await client.status(), responses.ClusterStatus)
            assert_has_type(await client.peers(), responses.PeersStatus)
            assert_has_type((await client.health())["checks"], list[responses.CheckResult])
            assert_has_type(await client.control("check", {}), responses.CheckReport)
            assert_has_type(await client.control("snapshot", {}), responses.SnapshotResponse)
            assert_has_type(await client.grant_put("user:ann", admin=True), responses.Grant)
            assert_has_type(await client.token_put("deploy", {"read": ["cluster"]}), responses.TokenInfo)

    with node_in_thread(tmp_path) as thread:
        thread.run(scenario(thread.node))


LOOKUPS = """
from typing import NotRequired, TypedDict, assert_type

class Zone(TypedDict):
    signed: NotRequired[bool]

def show(zone: Zone) -> None:
    assert_type(zone.get("signed", False), bool)
    print(zone["indexed"], zone.get("optional"))
    if "tested" in zone:
        print(zone["tested"])
"""


@pytest.mark.source
def test_mypy_rejects_reading_an_unknown_key(tmp_path):
    module = tmp_path / "lookups.py"
    module.write_text(LOOKUPS)
    command = [sys.executable, "-m", "mypy", f"--cache-dir={tmp_path}", str(module)]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120).stdout
    assert re.findall(r"error: (.*?)  \[", output) == [
        f'TypedDict "Zone" has no key "{key}"' for key in ("indexed", "optional", "tested")
    ]


WORKING_CALLS = """
from aspen.api import WriteCommand
from aspen.client import Client, ServiceInstance, Services, Session

async def check() -> bool:
    return True

async def use(client: Client, texts: dict[str, str], mixed: dict[bytes, str]) -> WriteCommand.Any:
    await client.kv_batch({"a": "b"})
    await client.kv_batch(texts, ttl_ms=1.5 * 1000)
    await client.kv_batch([("a", b"b")])
    Session(Client("a:1,b:1"), 1.5 * 1000)
    instance = ServiceInstance(addresses=["192.0.2.1"], tags=["blue"])
    await Services(client).keep("web", "a", instance, check)
    return WriteCommand.Batch(mixed, deletes=["c"])
"""


@pytest.mark.source
def test_mypy_accepts_calls_that_work(tmp_path):
    module = tmp_path / "calls.py"
    module.write_text(WORKING_CALLS)
    result = subprocess.run([sys.executable, "-m", "mypy", module], cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout


async def test_computed_ttl_is_accepted(empty_node):
    async with Client([empty_node.url]) as client:
        leases = [
            (await client.kv_put("a", "1", ttl_ms=1.5 * 60_000)).lease,
            (await client.kv_batch({"b": "1"}, ttl_ms=89_999.5)).lease,
            (await client.lease_grant(1.5 * 60_000)).lease,
        ]
        assert [(await client.lease_get(lease)).ttl_ms for lease in leases] == 3 * [90_000]


async def test_failed_comparison_has_the_current_entry(empty_node):
    async with Client([empty_node.url]) as client:
        await client.kv_put("a", b"\xff")
        for key, entry in (("a", await client.kv_get("a")), ("missing", None)):
            with pytest.raises(ClientCompareFailed) as failed:
                await client.kv_put(key, "new", if_value="other")
            assert failed.value.entry == entry
