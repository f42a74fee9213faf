"""A signed zone follows names at a hosting provider, with real NSD, Unbound and a validating Knot secondary.

The nodes run with shortened waiting times. With `--large`, the target changes 20 times and there are
1,000 aliases. Pass `-s` to see how long the changes took.
"""

import json
import signal
from contextlib import closing

import pytest

from tests.support.cli.documented import block_with, blocks_for
from tests.support.lab.lab import Lab
from tests.support.lab.signed_zone import KNOT, TOKEN, VIA_NODES, ZONE, Observer
from tests.support.programs import needs, program
from tests.support.tiers import scaled
from tests.support.waiting import wait_until
from tests.zones.aliases.hosting import HOSTING, RESOLVER, HostingLab

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.root]

LIMITS = {
    "ALIAS_CHECK_MS": scaled(250, large=1_000),
    "ALIAS_LOOKUP_MIN_MS": 500,
    "ALIAS_LOOKUP_MAX_MS": 1_000,
    "ALIAS_EXTERNAL_GRACE_MIN_MS": 2_000,
    "WORK_OVERDUE_MS": 1_000,
    "ALIAS_REPORT_MS": 250,
}
ADDRESS = "198.51.100.7"
OCTODNS_CONFIG = f"""
providers:
  files:
    class: octodns.provider.yaml.YamlProvider
    directory: {{folder}}
    escaped_semicolons: false
  aspen:
    class: octodns_powerdns.PowerDnsProvider
    host: {{host}}
    port: 8080
    api_key: {TOKEN}
zones:
  example.org.:
    sources: [files]
    targets: [aspen]
"""


@pytest.fixture(scope="module")
def hosting(tmp_path_factory):
    """Start the nodes, and allow external targets as the guide does."""
    with closing(Lab(tmp_path_factory.mktemp("hosting"))) as lab:
        hosting = HostingLab(lab, LIMITS)
        hosting.shell(block_with("zones.md", "aspen config set"))
        yield hosting


def follow(hosting: HostingLab, label: str, target_ttl: int = 1) -> str:
    """Point a name at the provider's name with the same label, and return it once it has the address."""
    name = f"{label}.{ZONE}"
    hosting.publish(label, f"{target_ttl} A {ADDRESS}")
    hosting.aspen("record", "set", name, "ALIAS", f"{label}.{HOSTING}", "--ttl", "1")
    hosting.wait_addresses(name, [ADDRESS], [*(node.on.address for node in hosting.nodes), KNOT])
    return name


def alias_health(node) -> str:
    """Return the reason of the node's check `aliases`, which is empty if it is healthy."""
    checks = node.request("GET", "/health").json["checks"]
    return next(check["reason"] or "" for check in checks if check["name"] == "aliases")


def test_documented_command_prints_the_addresses(request, hosting):
    hosting.publish("shop", f"60 A {ADDRESS}", "60 AAAA 2001:db8::7")
    ((_config, script),) = blocks_for(request).values()
    assert f"shop.{HOSTING} has {ADDRESS}, 2001:db8::7; it is looked up" in hosting.shell(script)
    hosting.wait_addresses(ZONE, [ADDRESS], [KNOT])
    hosting.aspen("record", "delete", ZONE, "ALIAS")


def test_documented_alias_follows_a_name_in_the_zone(request, hosting):
    hosting.aspen("record", "set", f"www.{ZONE}", "A", "192.0.2.1")
    ((set_alias, check),) = blocks_for(request).values()
    hosting.shell(set_alias)
    hosting.wait_addresses(ZONE, ["192.0.2.1"], [*(node.on.address for node in hosting.nodes), KNOT])
    assert hosting.shell(check).startswith("192.0.2.1\n")
    hosting.aspen("record", "delete", ZONE, "ALIAS")
    hosting.aspen("record", "delete", f"www.{ZONE}")


def test_changes_reach_the_secondary_across_an_election(hosting):
    name = follow(hosting, "moving")
    count = scaled(2, large=20)
    log_start = len(hosting.knot_log())
    delays_s = []
    with Observer(hosting, name) as seen:
        for number in range(count):
            address = f"203.0.113.{number}"
            hosting.publish("moving", f"1 A {address}")
            if number % 6 == 1:
                hosting.restart_nodes()
                hosting.leader().kill()
            delays_s.append(hosting.wait_addresses(name, [address], [KNOT]))
    hosting.restart_nodes()
    print(f"{count} changes took at most {max(delays_s):.1f} s; {len(seen.replies)} answers were checked")
    assert seen.replies
    assert not seen.failures
    log = hosting.knot_log()[log_start:]
    assert log.count("IXFR, incoming") >= count
    assert "AXFR" not in log


def test_addresses_stay_while_the_resolver_is_down(hosting):
    name = follow(hosting, "stranded")
    with Observer(hosting, name) as seen:
        hosting.resolver.kill()
        try:
            for node in hosting.nodes:
                wait_until(lambda node=node: f".{ZONE}. can't follow" in alias_health(node), "it is degraded")
            assert f"{name}." in hosting.aspen("zone", "check", ZONE)
            assert hosting.ask(KNOT, name).addresses == {ADDRESS}
        finally:
            hosting.resolver.start()
    assert not seen.failures
    wait_until(lambda: not alias_health(hosting.nodes[0]), "the node is healthy")


def test_addresses_stay_while_the_target_is_bogus(hosting):
    name = follow(hosting, "forged")
    # If the first lookup was slow, health still reports that for a moment.
    wait_until(lambda: not alias_health(hosting.nodes[0]), "the node is healthy")
    hosting.publish("forged", f"1 A {ADDRESS}", forged_address="203.0.113.66")
    reason = wait_until(lambda: alias_health(hosting.nodes[0]), "the node is degraded")
    assert name in reason
    assert "SERVFAIL" in reason
    assert hosting.ask(KNOT, name).addresses == {ADDRESS}
    hosting.aspen("record", "delete", name)


def test_deleted_target_becomes_nodata_despite_a_wildcard(hosting):
    hosting.aspen("record", "set", f"*.{ZONE}", "A", "192.0.2.99")
    name = follow(hosting, "deleted")
    with Observer(hosting, name) as seen:
        hosting.publish("deleted")
        hosting.wait_addresses(name, [])
    hosting.aspen("record", "delete", f"*.{ZONE}")
    assert {(reply.rcode, reply.is_validated) for reply in seen.replies} == {("NOERROR", True)}
    assert {reply.addresses for reply in seen.replies} <= {frozenset([ADDRESS]), frozenset()}
    assert hosting.ask(VIA_NODES, name, "HINFO").addresses == {'"no addresses" ""'}


def test_serial_is_stable_while_the_ttl_counts_down(hosting):
    follow(hosting, "steady", target_ttl=300)
    serial = hosting.serial(KNOT)
    wait_until(lambda: hosting.ttl(RESOLVER, f"steady.{HOSTING}") <= 295, "the TTL counts down", poll_s=0.25)
    assert hosting.serial(hosting.leader().on.address) == serial


@needs("octodns-sync")
def test_second_octodns_run_changes_nothing(hosting):
    hosting.publish("octo", f"60 A {ADDRESS}")
    hosting.aspen("zone", "defaults", "--ns", f"ns1.{ZONE}.")
    folder = hosting.client.folder
    node = hosting.leader().on.address
    (folder / "example.org.yaml").write_text(json.dumps({"": {"type": "ALIAS", "value": f"octo.{HOSTING}"}}))
    (folder / "octodns.yaml").write_text(OCTODNS_CONFIG.format(folder=folder, host=node))
    command = (program("octodns-sync"), "--config-file", str(folder / "octodns.yaml"), "--doit")
    hosting.client.run(*command, timeout_s=120)
    hosting.wait_addresses("example.org", [ADDRESS], [node])
    assert "No changes were planned" in hosting.client.run_unchecked(*command, timeout_s=120).stderr


def test_service_alias_follows_while_lookups_hang(hosting):
    leader = hosting.leader()
    aliases = "".join(f"n{number} ALIAS n{number}.{HOSTING}\n" for number in range(scaled(40, large=990)))
    path = hosting.client.folder / "many.zone"
    path.write_text(f"@ 60 SOA ns1.{ZONE}. admin 1 60 60 600 3\n@ 60 NS ns1.{ZONE}.\n{aliases}")
    name = f"app.{ZONE}"
    hosting.aspen("record", "set", name, "ALIAS", "web.service.aspen.local.")
    hosting.resolver.process.send_signal(signal.SIGSTOP)
    try:
        hosting.aspen("zone", "import", "many.example", str(path))
        delays_s = []
        for number in range(scaled(2, large=20)):
            address = f"203.0.113.{number}"
            instance = json.dumps({"addresses": [address], "port": 80})
            assert leader.request("PUT", "/v1/services/web/one?ttl_ms=600000", instance).status == 200
            delays_s.append(hosting.wait_addresses(name, [address], [leader.on.address]))
    finally:
        hosting.resolver.process.send_signal(signal.SIGCONT)
    print(f"the ALIAS followed the service within {max(delays_s):.1f} s")
    assert hosting.ask(leader.on.address, "n0.many.example").rcode == "NOERROR"
    hosting.aspen("zone", "delete", "many.example")
