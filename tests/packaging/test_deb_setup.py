"""Runs `aspen setup` on Debian servers: in several networks, with mistakes, and killed at each step."""

import json
from contextlib import ExitStack, closing
from itertools import count

import pytest

from tests.support.lab.lab import Host, Lab
from tests.support.packaging.debian import Server
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(1_200)]

ORIGIN = "aspen.example.com"
FILES = "stat -c '%n %i %y %a %U:%G' /etc/aspen/*"
KILLED_AT_STEP = """
import os, sys
remaining = int(sys.argv.pop(1))

def count_step(event, arguments):
    global remaining
    is_systemctl = event == "subprocess.Popen" and {"enable", "start"} & {*arguments[1]}
    is_removal = event == "os.remove" and os.path.exists(arguments[0])
    is_request = event == "socket.connect" and arguments[1][0] == "127.0.0.1"
    if event == "os.rename" or is_systemctl or is_removal or is_request:
        remaining -= 1
        if not remaining:
            print("killed before", event, arguments[:2], flush=True)
            os.kill(os.getpid(), 9)

sys.addaudithook(count_step)
from aspen.cli.main import main
main()
"""
WIPE = """
systemctl disable --now aspen.service aspen-backup.timer
find /etc/aspen /var/lib/aspen -mindepth 1 -delete
cp -a /root/supplied/. /etc/aspen
"""

Site = dict[Host, str]
"""Four hosts, each with the address at which the others reach it."""


def lan(lab: Lab) -> Site:
    network = lab.network("lan")
    return {lab.host(f"ns{i}").plug(network, f"192.0.2.{i}/24"): f"192.0.2.{i}" for i in range(1, 5)}


def ipv6_only(lab: Lab) -> Site:
    network = lab.network("lan")
    return {lab.host(f"ns{i}").plug(network, f"2001:db8::{i}/64"): f"2001:db8::{i}" for i in range(1, 5)}


def clouds(lab: Lab) -> Site:
    """Every host has the same private address, behind its own 1:1 NAT."""
    internet = lab.network("internet")
    site = {}
    for i in range(1, 5):
        public = f"203.0.113.{i}"
        cloud = lab.network(f"cloud{i}")
        router = lab.host(f"nat{i}").plug(cloud, "10.0.0.1/24").plug(internet, f"{public}/24").forward()
        rules = f"""table ip nat {{
            chain in {{ type nat hook prerouting priority dstnat; ip daddr {public} dnat to 10.0.0.2; }}
            chain out {{ type nat hook postrouting priority srcnat; ip saddr 10.0.0.2 snat to {public}; }}
        }}"""
        router.run("nft", "-f", "-", given=rules)
        site[lab.host(f"ns{i}").plug(cloud, "10.0.0.2/24", gateway="10.0.0.1")] = public
    return site


@pytest.fixture
def boot(lab):
    with ExitStack() as stack:
        yield lambda host: stack.enter_context(closing(Server(host)))


def set_up(server: Server, options: str = "") -> dict:
    return json.loads(server.block(f"aspen setup --json {options}"))


def refusal(server: Server, options: str = "") -> str:
    result = server.run("/usr/bin/aspen", "setup", *options.split(), timeout_s=200)
    print(result.stderr)
    assert result.returncode, result.stdout
    return result.stderr


def members(server: Server) -> list[str]:
    return [member["role"] for member in json.loads(server.block("aspen cluster status --json"))["members"]]


def assert_complete(server: Server) -> None:
    for unit in ("aspen.service", "aspen-backup.timer"):
        assert (server.show(unit, "ActiveState"), server.show(unit, "UnitFileState")) == ("active", "enabled")
    assert server.block("ls /etc/aspen").split() == [
        "aspen.env",
        "aspen.toml",
        "aspen.toml.orig",
        "self-signed.key",
        "self-signed.pem",
    ]
    assert set(server.block("stat -c '%a,%U:%G' /etc/aspen/*").split()) == {"640,root:aspen"}
    assert not server.block("find /var/lib/aspen ! -user aspen")
    assert ORIGIN in server.block(f"dig +short @{server.host.address} {ORIGIN} SOA")


@pytest.mark.parametrize("network", [lan, clouds, ipv6_only])
def test_three_commands_make_a_cluster(lab, boot, network):
    site = network(lab)
    *nodes, client = map(boot, site)
    nat = {node: f"--public-address {site[node.host]}" if network is clouds else "" for node in nodes}
    first = set_up(nodes[0], f"--origin {ORIGIN} {nat[nodes[0]]}")
    results = [first, *(set_up(node, f"{nat[node]} --join - <<<{first['ticket']}") for node in nodes[1:])]
    assert [result["voters"] for result in results] == [1, 2, 3]

    client.write("/root/aspen.crt", nodes[0].block("aspen cluster certificates"))
    curl = f"curl -sSf --cacert /root/aspen.crt -H 'Authorization: Bearer {first['token']}'"
    for node, result in zip(nodes, results, strict=True):
        assert_complete(node)
        assert site[node.host] in result["dashboard"]
        assert ORIGIN in client.block(f"dig +short @{site[node.host]} {ORIGIN} SOA")
        client.block(f"{curl} '{result['dashboard']}v1/queries/top'")
        assert node.block("dig +short @127.0.0.53 localhost") == "127.0.0.1"
        node.block("systemctl start aspen-backup.service; aspen cluster verify /var/backups/aspen/*")
    wait_until(lambda: nodes[0].run("/usr/bin/aspen", "problems").returncode == 0, "there is no problem", 60)
    targets = json.loads(client.block(f"{curl} '{first['dashboard']}v1/prometheus/members'"))
    assert [f"https://{each['targets'][0]}/" for each in targets] == [each["dashboard"] for each in results]
    assert "0 problems" in nodes[0].block("aspen doctor /etc/aspen/aspen.toml 2>&1")

    nodes[0].close()
    assert nodes[1].block("aspen cluster certificates").count("BEGIN") == 3
    wait_until(
        lambda: nodes[1].run("/usr/bin/aspen", "cluster", "remove", "--yes", "1").returncode == 0,
        "removal",
        60,
    )
    ticket = nodes[1].block("aspen cluster ticket --setup")
    replacement = set_up(client, f"--join {ticket} --public-address {site[client.host]}")
    assert (replacement["voters"], replacement["token"]) == (3, first["token"])


@pytest.mark.parametrize("role", ["first", "joining", "restoring"])
def test_a_second_run_completes_a_killed_one(lab, boot, role):
    joins = role == "joining"
    host, other, *_ = lan(lab)
    server = boot(host)
    options = f"--origin {ORIGIN}"
    if joins:
        issuer = boot(other)
        options = f"--join {set_up(issuer, options)['ticket']}"
    server.block("cp -a /etc/aspen /root/supplied")
    if role == "restoring":
        set_up(server, options)
        server.block("aspen cluster backup /root/aspen.backup; cp -a /etc/aspen/aspen.env /root/supplied")
        server.block(WIPE)
        options = "--restore /root/aspen.backup"
    for step in count(1):
        python = ["/usr/lib/aspen/bin/python", "-IBc", KILLED_AT_STEP, str(step)]
        killed = server.run(*python, "setup", *options.split(), timeout_s=200)
        if killed.returncode == 0:
            break
        print(killed.stdout, end="")
        assert "killed before" in killed.stdout, killed.stderr
        secrets = server.run("grep", "^ASPEN.*=.", "/etc/aspen/aspen.env").stdout.split()

        result = set_up(server, options)
        assert_complete(server)
        assert set(secrets) <= set(server.block("cat /etc/aspen/aspen.env").split())
        assert members(server) == ["voter"] * (2 if joins else 1)
        if joins:
            issuer.block(f"aspen cluster remove --yes {result['node_id']}")
        server.block(WIPE)
    assert step > 8


def test_the_remedies_for_mistakes_work(lab, boot):
    first, second = map(boot, list(clouds(lab))[:2])
    supplied = first.block(FILES)
    assert "--public-address" in refusal(first, "--address 203.0.113.1")
    assert 'host = "10.0.0.2"' in first.block("aspen setup --dry-run")
    assert first.block(FILES) == supplied

    first.block("systemd-run --unit other --service-type exec /usr/lib/aspen/bin/python -m http.server 8080")
    wait_until(lambda: ":8080" in first.block("ss -ltn"), "another program has the port")
    assert "choose another http_addr" in refusal(first, f"--origin {ORIGIN}")
    first.systemctl("stop other")
    ticket = set_up(first)["ticket"]  # It remembers the origin.
    assert_complete(first)
    assert "aspen config set origins other.example" in refusal(first, "--origin other.example")

    set_up(second, "--public-address 203.0.113.2")  # The operator forgets --join.
    second.block(refusal(second, f"--join {ticket}").splitlines()[-1])
    assert "aspen setup --public-address" in refusal(second, f"--join {ticket}")
    set_up(first, "--public-address 203.0.113.1")
    ticket = first.block("aspen cluster ticket --setup")
    second.block("""sed -i '3i http_addr = "127.0.0.1:8081"' /etc/aspen/aspen.toml""")
    assert set_up(second, f"--join {ticket}")["voters"] == 2
    second.systemctl("start aspen-backup.service")

    before = second.block(FILES), second.show("aspen.service", "MainPID")
    set_up(second, f"--join {ticket}")
    assert (second.block(FILES), second.show("aspen.service", "MainPID")) == before

    first.block("aspen cluster remove --yes 2")
    second.block(refusal(second, f"--join {ticket}").splitlines()[-1])
    assert set_up(second, f"--join {ticket}")["node_id"] == 3


def test_without_systemd_it_prints_the_command_that_runs_the_node(lab, boot):
    first, second = map(boot, list(lan(lab))[:2])
    second.block("rm -r /lib/systemd/system/aspen* /etc/aspen /var/lib/aspen")  # as after `pipx install`
    options = f"--origin {ORIGIN}"
    for voters, server in enumerate((first, second), 1):
        server.block("rm /bin/systemctl")
        server.block(f"{set_up(server, options)['run_command']} >/root/log 2>&1 &")
        wait_until(lambda server=server: ":8443" in server.block("ss -ltn"), "the node is running", 60)
        result = set_up(server)
        assert result["voters"] == voters
        assert ORIGIN in server.block(f"dig +short @{server.host.address} {ORIGIN} SOA")
        ticket = server.block("set -a; . /etc/aspen/aspen.env; aspen cluster ticket --setup")
        options = f"--join {ticket}"
