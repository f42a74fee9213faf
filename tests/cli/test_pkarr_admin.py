"""Lists, removes and denies packets, and publishes them from files, on a real node."""

import asyncio
import json
from pathlib import Path

import pytest

from aspen.base.z32 import decode_key
from aspen.client import NodeClient
from tests.support.cli.runner import Exit, aspen, on_terminal
from tests.support.e2e.forked import ForkedAspen
from tests.support.real_node import node_in_thread, set_limit, url_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

TOKEN = "the-admin-token-of-this-relay"


@pytest.fixture
def node(tmp_path, monkeypatch, empty_folder_and_environment):
    with node_in_thread(tmp_path / "node", dns={"workers": 0}, admin_token=TOKEN) as running:
        monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
        monkeypatch.setenv("ASPEN_ADMIN_TOKEN", TOKEN)
        yield running.node


def pkarr(*arguments, **expected):
    return json.loads(aspen("pkarr", *arguments, "--json", **expected).stdout)


def publish(name: str, *arguments: str) -> str:
    return pkarr("publish", "--key", name, *arguments)["public_key"]


def listed(*options) -> list[str]:
    return [packet["key"] for packet in pkarr("list", *options)["packets"]]


def records(key: str) -> list[str]:
    return [" ".join(line.replace(key, "KEY").split()) for line in pkarr("resolve", key)["records"]]


def test_listing_previews_the_records(node):
    key = publish(
        "key", "@ A 192.0.2.1", f"long TXT {'x' * 250}", *(f"host{n} A 192.0.2.2" for n in range(5))
    )
    (packet,) = pkarr("list")["packets"]
    assert packet["records"][:3] == ["@ A 192.0.2.1", f'long TXT "{"x" * 190}...', "host0 A 192.0.2.2"]
    assert (len(packet["records"]), packet["has_more_records"]) == (6, True)
    assert on_terminal("pkarr", "list").splitlines()[1:] == [
        f"  {line}" for line in (*packet["records"], "...")
    ]
    header, row = aspen("pkarr", "list").stdout.splitlines()
    assert (header, row.split()[0]) == ("key\tage\tbytes\tstate\trecords", key)
    assert row.split("\t")[4] == ", ".join((*packet["records"], "..."))


@pytest.mark.parametrize("scan_ms", [0, 60_000])
def test_listing_pages_and_filters(node, monkeypatch, scan_ms):
    set_limit(monkeypatch, "PKARR_LIST_SCAN_MS", scan_ms)
    set_limit(monkeypatch, "PKARR_LIST_SLICE", 2)
    keys = [
        publish(f"key{last}", f"@ A 192.0.2.{last}", f"note TXT Host{last}") for last in (1, 10, 11, 2, 3)
    ]
    ordered = sorted(keys, key=decode_key)
    assert listed() == listed("--newer-than", "1h") == ordered
    assert listed("--older-than", "1h") == []
    aspen("pkarr", "list", "--limit", 2, says=f"--after {ordered[1]}")
    assert listed("--after", ordered[1], "--limit", 2) == ordered[2:4]
    assert pkarr("list", "--limit", 5)["next_after"] is None
    assert listed("--text", "192.0.2.1") == listed("--text", keys[0][5:25]) == keys[:1]
    assert set(listed("--text", "hOST1")) == set(keys[:3])
    wait_until(lambda: len(listed("--older-than", "2ms")) == 5, "the packets age")
    assert listed("--newer-than", "1ms") == []

    async def check_single_pages():
        async with NodeClient(url_of(node), token=TOKEN) as client:
            page = await client.pkarr_list(text="nowhere")
            assert (page.scanned, page.next_after) == ((5, None) if scan_ms else (1, ordered[0]))
            page = await client.pkarr_list()
            assert page.packets[0].size_bytes == len(await client.pkarr_get(ordered[0]))

    asyncio.run(check_single_pages())

    pkarr("delete", "--key", "key1")
    pkarr("remove", f"_iroh.{keys[1]}.aspen.local")
    assert set(listed()) == set(keys[2:])
    aspen("pkarr", "remove", keys[1], code=Exit.NOT_FOUND)
    aspen("pkarr", "list", "--older-than", "2h", "--newer-than", "1h", code=None, says="no packet can match")


def test_listing_needs_its_permission(node):
    key = publish("key", "@ A 192.0.2.1")
    reader, other = (
        json.loads(aspen("token", "create", resource, "--read", resource, "--json").stdout)["token"]
        for resource in ("packets", "cluster")
    )
    assert listed("--token", reader) == [key]
    aspen("pkarr", "list", "--token", other, code=Exit.FAILED, says="may not read packets")
    aspen("pkarr", "remove", key, "--token", reader, code=Exit.FAILED, says="packets")


def test_key_lists_decide_who_publishes(node):
    alice = publish("alice", "@ A 192.0.2.1")
    for group, blocked, accepted in (("deny", "alice", "bob"), ("allow", "bob", "alice")):
        pkarr(group, "add", alice, "--reason", "Grüße [b]")
        assert pkarr(group, "list") == {"keys": {alice: "Grüße [b]"}}
        refusal = aspen("pkarr", "publish", "--key", blocked, "@ A 192.0.2.2", code=Exit.FAILED).stderr
        assert {"deny": "deny list", "allow": "aspen pkarr allow add"}[group] in refusal
        assert "Grüße" not in refusal
        assert "--token" not in refusal
        publish(accepted, "@ A 192.0.2.2")
        pkarr(group, "remove", alice)
        if group == "allow":  # An empty list doesn't open the relay.
            aspen("pkarr", "publish", "--key", blocked, "@ A 192.0.2.2", code=Exit.FAILED)
            aspen("config", "set", "open_publishing", "true")
        publish(blocked, "@ A 192.0.2.2")
        aspen("pkarr", group, "remove", alice, code=Exit.NOT_FOUND)


def test_suggested_query_goes_to_an_address_that_serves_dns(tmp_path):
    with node_in_thread(tmp_path / "node", dns={"workers": 0, "host": "127.0.0.2,127.0.0.3"}) as running:
        published = pkarr("publish", "--key", "key", "@ A 192.0.2.1", "--addr", url_of(running.node))
        assert published["dig"].startswith("dig @127.0.0.2 ")
        assert aspen(*published["dig"].split(), "+short").stdout == "192.0.2.1\n"


def test_zone_file_is_published(node):
    text = '@ A 192.0.2.1 ; home\n$TTL 5m\n  MX 10 mail\nwww 1h IN CNAME @\nt TXT ( "a; b"\n "c" )'
    Path("records").write_text(text, "utf-8-sig", newline="\r\n")
    key = publish("key", "--file", "records", "--ttl", "7")
    assert records(key) == [
        "KEY. 7 IN A 192.0.2.1",
        "KEY. 300 IN MX 10 mail.KEY.",
        "www.KEY. 3600 IN CNAME KEY.",
        't.KEY. 300 IN TXT "a; b" "c"',
    ]
    before = records(key)
    pkarr("publish", "--key", "key", "--file", "-", stdin=aspen("pkarr", "resolve", key).stdout)
    assert records(key) == before


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("@ A 192.0.2.1\n@ A nonsense", (), "records: line 2"),
        ("; nothing", (), "the file has no records"),
        ("$ORIGIN example.com.\nwww A 192.0.2.1", (), "line 2: www.example.com. is not under the key"),
        ("$GENERATE 1-5000 host$ A 192.0.2.1", (), "don't fit into a packet"),
        pytest.param(";\n" * 40_000, (), "longer than 65536 bytes", id="long"),
        ("@ A 192.0.2.1", ("@ A 192.0.2.2",), "either as RECORD arguments or with --file"),
        ("@ A 192.0.2.1", ("--every", "1h"), "can't be combined with --out"),
    ],
)
def test_bad_file_creates_no_key(text, options, message):
    Path("records").write_text(text)
    arguments = ("--key", "key", "--file", "records", "--out", "packet", *options)
    aspen("pkarr", "publish", *arguments, code=Exit.USAGE, says=message)
    assert not Path("key").exists()


@pytest.mark.slow
def test_republishing_follows_the_file_and_outlasts_failures(node, tmp_path):
    file = tmp_path / "records"
    log = tmp_path / "log"
    file.write_text("@ A 192.0.2.1")
    key = pkarr("keygen", tmp_path / "key")["public_key"]
    arguments = ["pkarr", "publish", f"--key={tmp_path / 'key'}", f"--file={file}", "--every=1s"]
    process = ForkedAspen([*arguments, "--addr", url_of(node)], {}, stdout=log, stderr=log)
    try:
        wait_until(lambda: listed() == [key], "the first packet is published")
        pkarr("deny", "add", key, "--reason", "abuse")
        file.write_text("@ A nonsense")
        for warning in ("keeping the previous records", "relay's deny list; trying again in 1 s"):
            wait_until(lambda warning=warning: warning in log.read_text(), warning)
        file.write_text("@ A 192.0.2.2")
        pkarr("deny", "remove", key)
        wait_until(lambda: records(key) == ["KEY. 30 IN A 192.0.2.2"], "the new record is published")
    finally:
        process.terminate()
        process.wait(60)
