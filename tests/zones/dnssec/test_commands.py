"""The `aspen zone` commands `secure`, `dnssec`, `ds`, `rollover`, `ds-seen`, `key-seen` and `unsecure`."""

import asyncio
import json
import shlex

import pytest
from dns.rcode import NOERROR, NXDOMAIN, SERVFAIL
from structlog.testing import capture_logs
from typer.testing import CliRunner

from aspen.cli.root import app
from aspen.client.node import NodeClient
from aspen.client.zones import NodeZones
from aspen.node.api.zones import ZoneClient
from tests.support.dns.name_servers import NameServer
from tests.support.real_node import real_node, url_of
from tests.support.waiting import eventually

ZONE = "example.com"
DAY_S = 86_400


@pytest.fixture
def parent():
    """The parent zone's name server, which is also the node's resolver."""
    with NameServer({}, "com.") as server:
        yield server


@pytest.fixture
async def zone_node(turn_clock, parent, tmp_path, monkeypatch):
    async with real_node(tmp_path, dns={"resolvers": [parent.address]}) as node:
        monkeypatch.setenv("ASPEN_ADDR", url_of(node))
        with capture_logs():  # keep log lines out of the commands' output
            await aspen("create", ZONE, "--ns", "ns1", "--record", "ns1 300 A 192.0.2.53")
            yield node


async def aspen(*arguments: str) -> tuple[int, str, str]:
    """Run `aspen zone …` or `aspen record …`, and return the exit code, stdout and stderr."""
    group = () if arguments[0] == "record" else ("zone",)
    done = await asyncio.to_thread(CliRunner().invoke, app, [*group, *arguments], prog_name="aspen")
    return done.exit_code, done.stdout, done.stderr


async def wait_for_status(sentence: str) -> None:
    await eventually(
        lambda: aspen("dnssec", ZONE), f"it says {sentence!r}", until=lambda done: sentence in done[2]
    )


async def test_check_can_skip_signatures(zone_node, turn_clock):
    await aspen("secure", ZONE)
    await zone_node.leader_task_runner.stop()  # otherwise it would renew the signatures immediately
    turn_clock(90 * DAY_S, timers=False)
    async with NodeClient(url_of(zone_node)) as client:
        assert not (await NodeZones(client).check(ZONE, signatures=False))["problems"]
        assert (await NodeZones(client).check(ZONE))["problems"]


async def test_soa_expire_is_shorter_than_signature_validity(zone_node):
    """Signing lowers a default SOA EXPIRE, and warns about one that the user chose."""

    async def soa() -> tuple[int, str]:
        (record,) = await ZoneClient(zone_node).records(ZONE, "@", "SOA")
        return record.ttl, record.data[0].split(" ", 3)[3]

    assert (await soa())[1] == "7200 900 1209600 3"
    _, _, stderr = await aspen("secure", ZONE)
    assert ((await soa())[1], "warning" in stderr) == ("7200 900 777600 3", False)
    assert await aspen("check", ZONE) == (0, "", "0 problems, 0 warnings\n")

    chosen = "ns1 o\\'neil 1 7200 900 2419200 60"
    await aspen("record", "set", "--zone", ZONE, "@", "SOA", chosen, "--ttl", "600")
    assert "warning: the SOA's EXPIRE is 2419200 seconds, but" in (await aspen("secure", ZONE))[2]
    assert "EXPIRE is 2419200" in (await aspen("check", ZONE))[1]
    _, _, stderr = await aspen("dnssec", ZONE)
    command = shlex.split(stderr.partition("warning: ")[2].split("`")[1])
    assert command[:3] == ["aspen", "record", "set"]
    assert (await aspen(*command[1:]))[0] == 0
    assert await soa() == (600, "7200 900 777600 60")
    assert "warning" not in (await aspen("dnssec", ZONE))[2]


async def test_signed_zone_lifecycle(zone_node, parent, turn_clock):
    unsigned = "example.com. is not signed. To sign it, run `aspen zone secure example.com.`.\n"
    assert await aspen("ds", ZONE) == (1, "", unsigned)
    for option, reason in (
        ("--zsk-lifetime=3", "a key's lifetime must be at least 14 days, or 0 for no limit"),
        (
            "--parent=ns.example:x",
            "not a valid DNS server address: 'ns.example:x' (expected something like 192.0.2.1:53)",
        ),
    ):
        assert await aspen("secure", ZONE, option) == (1, "", f"aspen: {reason}\n")
        assert (await aspen("rollover", ZONE))[2] == "aspen: example.com. is not signed\n"

    options = ("--no-single-type-signing", "--algorithm", "ed25519", "--zsk-lifetime", "14")
    code, _, stderr = await aspen("secure", ZONE, *options, "--parent", parent.address)
    assert code == 0
    assert "the parent zone can get the DS record from `aspen zone ds example.com.`" in stderr
    code, stdout, stderr = await aspen("ds", ZONE)
    assert stdout.startswith("example.com. IN DS ")
    assert "when unsigned answers have expired from caches" in stderr  # it is too early

    assert (await aspen("ds-seen", ZONE))[2].startswith("aspen: caches aren't ready for a new DS before ")
    turn_clock(DAY_S)
    await wait_for_status("Validators trust the zone once its parent zone has")
    assert (await aspen("ds-seen", ZONE))[0] == 0
    await wait_for_status("no action is needed")

    turn_clock(13 * DAY_S)  # the ZSK's lifetime is over
    await wait_for_status("it starts signing the zone")
    assert (await aspen("rollover", ZONE))[2] == "aspen: a rollover of this key is already in progress\n"
    assert (await aspen("rollover", ZONE, "ksk"))[0] == 0

    parent.records[f"{ZONE}.", "DS"] = [stdout.partition(" DS ")[2].strip()]
    assert f"({parent.address} still has the DS of key" in (await aspen("unsecure", ZONE))[2]
    code, stdout, next_step = await aspen("ds", ZONE)  # a script must not submit the DS again
    assert (code, stdout) == (1, "")
    assert "once its parent zone has removed the DS" in next_step
    assert "example.com. is not signed" in (await aspen("unsecure", ZONE, "--force"))[2]


async def steps(*command: str) -> str:
    """Return the stages as text: completed ones plain, the [current] one, and (later) ones."""
    stages = json.loads((await aspen(*command, "--json"))[1])["steps"]
    forms = {"done": "{}", "now": "[{}]", "later": "({})"}
    return " ".join(forms[each["state"]].format(each["stage"]) for each in stages)


async def test_undelegated_domain_skips_the_wait_for_caches(zone_node, parent):
    check_parent = "dnssec", ZONE, "--check-parent"
    assert await steps(*check_parent) == ""
    assert await steps("secure", ZONE, "--parent", parent.address) == "[settle] (join)"
    for parent.rcode in (NOERROR, SERVFAIL):
        assert await steps(*check_parent) == "[settle] (join)"
    parent.rcode = NXDOMAIN
    await aspen("configure", ZONE, "--notify", parent.address)  # a secondary may have the unsigned zone
    assert await steps(*check_parent) == "[settle] (join)"
    await aspen("configure", ZONE, "--notify", "")
    assert await steps(*check_parent) == "settle [join]"

    parent.rcode = NOERROR
    parent.records[f"{ZONE}.", "DS"] = [json.loads((await aspen("ds", ZONE, "--json"))[1])["ds"]]
    assert await steps(*check_parent) == "settle join"
    assert await steps("rollover", ZONE) == "presign [publish] (submit) (resign)"
    assert await steps("unsecure", ZONE) == "[leave]"


async def test_key_seen_confirms_publication_by_another_provider(zone_node, turn_clock):
    await aspen("secure", ZONE, "--no-single-type-signing")
    turn_clock(DAY_S)
    await wait_for_status("Validators trust the zone once")
    await aspen("ds-seen", ZONE)
    await wait_for_status("no action is needed")
    await aspen("record", "add", "--zone", ZONE, "@", "DNSKEY", f"256 3 13 {86 * 'A'}==")
    assert await aspen("key-seen", ZONE) == (1, "", "aspen: no key is waiting for other providers\n")
    assert f"run `aspen zone key-seen {ZONE}.`" in (await aspen("rollover", ZONE, "zsk"))[2]
    code, _, stderr = await aspen("key-seen", ZONE)
    assert (code, "when every resolver has the new key, it starts signing the zone" in stderr) == (0, True)


async def test_wrong_ds_is_reported_everywhere(zone_node, parent):
    await aspen("secure", ZONE, "--parent", parent.address)
    parent.records[f"{ZONE}.", "DS"] = [f"12345 13 2 {'ab' * 32}"]
    code, stdout, stderr = await aspen("dnssec", ZONE, "--check-parent")
    assert stderr.startswith(
        f"Validators reject the zone, because {parent.address} has the DS of another key"
    )
    assert (code, "\nchain of trust\tbogus since " in stdout) == (0, True)
    code, stdout, _ = await aspen("check", ZONE)
    assert code == 1
    assert "validators reject the zone" in stdout
    async with NodeClient(url_of(zone_node)) as client:
        assert (await NodeZones(client).dnssec(ZONE))["chain"]["state"] == "bogus"

    parent.rcode = SERVFAIL
    assert "chain of trust\tbogus since " in (await aspen("dnssec", ZONE, "--check-parent"))[1]
    assert (await aspen("unsecure", ZONE, "--force"))[2].startswith("Validators reject the zone")
    parent.rcode = 0
    assert "but the zone isn't signed" in (await aspen("dnssec", ZONE, "--check-parent"))[2]
    assert (await aspen("check", ZONE))[0] == 1
    parent.records.clear()
    assert "chain of trust\tinsecure since " in (await aspen("dnssec", ZONE, "--check-parent"))[1]
    assert (await aspen("check", ZONE))[0] == 0


async def test_mistyped_ds_is_not_blamed_on_another_key(zone_node, parent):
    await aspen("secure", ZONE, "--parent", parent.address)
    tag, algorithm, digest_type, digest = json.loads((await aspen("ds", ZONE, "--json"))[1])["ds"].split()
    for mistyped in (f"{tag} {algorithm} {digest_type} {digest[::-1]}", f"{tag} 8 {digest_type} {digest}"):
        parent.records[f"{ZONE}.", "DS"] = [mistyped]
        _, stdout, _ = await aspen("dnssec", ZONE, "--check-parent")
        assert f"has a DS record for key {tag} with a wrong algorithm or digest" in stdout


async def test_ds_that_was_submitted_early_may_stay(zone_node, parent):
    await aspen("secure", ZONE, "--parent", parent.address)
    parent.records[f"{ZONE}.", "DS"] = [json.loads((await aspen("ds", ZONE, "--json"))[1])["ds"]]
    _, stdout, stderr = await aspen("dnssec", ZONE, "--check-parent")
    assert "chain of trust\tsecure" in stdout
    assert "already, leave it there" in stderr
