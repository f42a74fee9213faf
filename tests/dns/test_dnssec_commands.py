"""`aspen zone secure`, `dnssec`, `ds`, `rollover`, `ds-seen`, `key-seen` and `unsecure`, as they are used."""

import asyncio
import shlex

import pytest
from signed_world import DAY_S, ZONE
from signed_world import world as world
from typer.testing import CliRunner

from aspen.cli.main import app
from aspen.dns.dnssec.records import CDS
from aspen.dns.dnssec.rollover import KeyPolicy
from aspen.dns.secondary.transfer_client import TransferClient
from aspen.dns.text.presentation import format_rdata
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.dns.zones.zone import SOA
from aspen.http.server.listeners import HttpServer
from aspen.http.zones.routes import ZoneRoutes


@pytest.fixture
async def aspen(world, monkeypatch):
    """Runs `aspen zone …` or `aspen record …` beside a node with a zone: its exit code and output."""
    server, keys = HttpServer(listen=("127.0.0.1", 0)), TsigKeys(world.settings)
    transfers = TransferClient(keys, lambda: world.now_s)
    ZoneRoutes(world.proposer, world.zones, keys, transfers, world.security).add_routes(server.admin)
    await server.start()
    monkeypatch.setenv("ASPEN_ADDR", f"http://127.0.0.1:{server.address[1]}")

    async def run(*arguments: str) -> tuple[int, str, str]:
        group = () if arguments[0] == "record" else ("zone",)
        done = await asyncio.to_thread(CliRunner().invoke, app, [*group, *arguments], prog_name="aspen")
        return done.exit_code, done.stdout, done.stderr

    await run("create", ZONE, "--ns", "ns1", "--record", "ns1 300 A 192.0.2.53")
    yield run
    await server.close()


async def test_a_secondary_stops_before_its_signatures_expire(world, aspen):
    """SOA EXPIRE is set for a zone whose author left it to Aspen, and warned of in others."""

    def soa() -> str:
        return format_rdata(SOA, world.node(ZONE)[SOA].rdatas[0])

    assert soa().endswith(" 7200 900 1209600 3")
    _, _, warned = await aspen("secure", ZONE)
    assert (soa().split(" ", 3)[3], warned) == ("7200 900 777600 3", "")
    assert (await aspen("check", ZONE))[:2] == (0, "0 problems, 0 warnings\n")

    chosen = "ns1 o\\'neil 1 7200 900 2419200 60"
    await aspen("record", "set", "--zone", ZONE, "@", "SOA", chosen, "--ttl", "600")
    assert (await aspen("secure", ZONE))[2].startswith("warning: the SOA's EXPIRE is 2419200 seconds, but")
    assert "EXPIRE is 2419200" in (await aspen("check", ZONE))[1]
    _, _, warned = await aspen("dnssec", ZONE)
    command = shlex.split(warned.split("`")[1])
    assert command[:3] == ["aspen", "record", "set"]
    assert (await aspen(*command[1:]))[0] == 0
    assert soa().split(" ")[3:] == ["7200", "900", "777600", "60"]
    assert world.node(ZONE)[SOA].ttl == 600
    assert (await aspen("dnssec", ZONE))[2] == ""


async def test_the_life_of_a_signed_zone(world, aspen):
    unsigned = "example.com. is not signed, and stays so until you run `aspen zone secure example.com.`.\n"
    assert await aspen("ds", ZONE) == (1, "", unsigned)
    for option, reason in (
        ("--zsk-lifetime=3", "a key lives at least 14 days, or for ever (0)"),
        ("--parent=ns.example:x", "not the address of a DNS server: 'ns.example:x' (as in 192.0.2.1:53)"),
    ):
        assert await aspen("secure", ZONE, option) == (1, "", f"aspen: {reason}\n")
        assert (await aspen("rollover", ZONE))[2] == "aspen: example.com. is not signed\n"

    options = ("--no-single-type-signing", "--algorithm", "ed25519", "--zsk-lifetime", "30")
    code, said, _ = await aspen("secure", ZONE, *options, "--parent", "192.0.2.1:53")
    assert code == 0
    assert "the parent zone can get the DS record of `aspen zone ds example.com.`" in said
    ring = world.keys.of(world.zone(ZONE).zone_id).ring
    assert ring.policy == KeyPolicy(("192.0.2.1:53",), 0, 30 * DAY_S)
    code, said, warned = await aspen("ds", ZONE)
    assert said.startswith("example.com. IN DS ")
    assert "when no cache has unsigned answers any more" in warned  # it is too early

    assert (await aspen("ds-seen", ZONE))[2].startswith("aspen: caches aren't ready for a new DS before ")
    await world.renew(DAY_S)
    assert "Validators trust the zone once its parent zone has" in (await aspen("dnssec", ZONE))[1]
    assert (await aspen("ds-seen", ZONE))[0] == 0
    assert "nothing is left to do" in (await aspen("dnssec", ZONE))[1]

    assert "it begins to sign the zone" in (await aspen("rollover", ZONE, "zsk"))[1]
    assert (await aspen("rollover", ZONE))[2] == "aspen: the key is being exchanged already\n"
    assert (await aspen("rollover", ZONE, "ksk"))[0] == 0

    world.parent.put(*world.published(CDS))
    assert "(ns1.parent. still has that of key" in (await aspen("unsecure", ZONE))[1]
    code, said, next_step = await aspen("ds", ZONE)  # a script must not hand it over again
    assert (code, said) == (1, "")
    assert "once its parent zone has removed the DS" in next_step
    assert "example.com. is not signed" in (await aspen("unsecure", ZONE, "--force"))[1]


async def test_the_operator_tells_that_another_provider_publishes_the_new_key(world, aspen):
    await aspen("secure", ZONE, "--no-single-type-signing")
    await world.renew(DAY_S)
    await aspen("ds-seen", ZONE)
    await world.change(f"add @ DNSKEY 256 3 13 {86 * 'A'}==")
    assert await aspen("key-seen", ZONE) == (1, "", "aspen: no key waits for other providers\n")
    assert f"run `aspen zone key-seen {ZONE}.`" in (await aspen("rollover", ZONE, "zsk"))[1]
    code, said, _ = await aspen("key-seen", ZONE)
    assert (code, "when every resolver knows the new key, it begins to sign the zone" in said) == (0, True)
