"""`aspen config set`, `unset` and `list`, against a node in this process."""

import json
import shlex

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.cli.runner import aspen
from tests.support.e2e.clients import dns_query
from tests.support.real_node import node_in_thread, url_of


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with node_in_thread(tmp_path_factory.mktemp("node"), dns={"rrl_slip": 3}, node_name="ns1") as thread:
        yield thread


def run(running, *arguments, **expected):
    return aspen(*arguments, "--addr", url_of(running.node), **expected).stdout


def state(running, name):
    (setting,) = json.loads(run(running, "config", "list", name, "--json"))["settings"]
    return setting["members"][0]


def problem_codes(running):
    problems = json.loads(run(running, "problems", "--json", code=None))["problems"]
    return {problem["code"] for problem in problems}


def test_documented_commands(running, request):
    ((block,),) = blocks_for(request).values()
    outputs = [run(running, *shlex.split(line, comments=True)[1:]) for line in block.splitlines()]
    assert "set dns_server.forward_for to 10.0.0.0/8" in outputs[0]
    rows = [line.split() for line in outputs[1].splitlines()]
    assert ["dns_server.resolvers", "192.0.2.53,192.0.2.54", "cluster", "all"] in rows
    assert ["dns_server.rrl_slip", "3", "program", "all"] in rows
    assert state(running, "forward_for")["source"] == "default"
    audit = run(running, "audit", "--diff")
    assert "shared settings" in audit
    assert "dns_server.forward_for: 10.0.0.0/8" in audit


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("forward_for 0.0.0.0/0 resolvers 192.0.2.53", "open resolver"),
        ("query_acl !10.0.0.0/8", "only negated"),
        ("rrl_exempt !10.0.0.0/8", "only negated"),
        ("forward_for !10.0.0.0/8 resolvers 192.0.2.53", "only negated"),
        ("forward_for 10.0.0.0/8", "requires shared dns_server.resolvers"),
        ("forward_for 10.0.0.0/8 resolvers dns.test", "must be an IP address"),
        ("forward_for 10.0.0.0/8 resolvers 127.0.0.1:{port}", "is a member of this cluster"),
        ("query_acl office", "not an address"),
        ("origins a..test", "not a domain name"),
        ("origins " + "abcdefghi." * 25, "is longer than"),
        ("denied_keys nonsense", "pkarr.denied_keys"),
        ("max_mib lots", "not an integer"),
        ("puts_per_key inf", "a shared number must be"),
        ("max_mib 99999999999999999", "a shared number must be"),
        ("forward_for 10.0.0.0/8 resolvers fe80::1%absent", "not a usable IP address"),
        ("admin_token secret", "can't be shared"),
        ("subnet_from 10.0.0.0/8", "can't be shared"),
        ("resolver 192.0.2.53", "did you mean resolvers?"),
        ("dns_server.rrl_rate 8", "more than once"),
        ("rrl_rate 8", "more than once"),
        ("resolvers 192.0.2.53 192.0.2.54", "with commas"),
        pytest.param("query_acl " + "10.0.0.0/8," * 3_000, "must not exceed", id="too large"),
    ],
)
def test_a_bad_value_changes_nothing(running, arguments, message):
    words = arguments.format(port=running.node.dns_address[1]).split()
    result = aspen(
        "config", "set", "rrl_rate", 7, *words, "--addr", url_of(running.node), code=None, says=message
    )
    assert result.exit_code != 0
    assert running.node.config.dns_server.rrl_rate == 0


def test_the_command_says_who_keeps_a_local_value(running):
    run(running, "config", "set", "rrl_slip", 5, says="ns1 keeps its own dns_server.rrl_slip")
    assert state(running, "rrl_slip")["value"] == 3


def test_values_outlast_a_restart_and_a_restore(tmp_path):
    with node_in_thread(tmp_path / "node") as running:
        run(running, "config", "set", "origins", "shared.test", "query_statistics", "false", says="restart")
        assert running.node.config.dns_server.query_statistics
        assert "restart_pending" in problem_codes(running)
        run(running, "cluster", "backup", tmp_path / "backup")
    aspen("cluster", "restore", tmp_path / "backup", "--data-dir", tmp_path / "restored", "--node-id", 1)
    for folder in ("node", "restored"):
        with node_in_thread(tmp_path / folder, settle=False) as running:
            assert dns_query(running.node.dns_address[1], "shared.test", "SOA").answer
            assert not running.node.dns.queries.is_enabled
            assert "restart_pending" not in problem_codes(running)


def test_a_member_keeps_its_last_value_and_starts(tmp_path):
    with node_in_thread(tmp_path, dns={"resolvers": ["dns.test"]}) as running:
        values = ("resolvers", "192.0.2.53", "forward_for", "10.0.0.0/8", "rrl_rate", 7)
        run(running, "config", "set", *values, says="keeps its last value of dns_server.forward_for")
    with node_in_thread(tmp_path, dns={"resolvers": ["dns.test"]}) as running:
        assert "setting_unusable" in problem_codes(running)
        forwarding = state(running, "forward_for")
        assert forwarding["value"] == []
        assert "must be an IP address" in forwarding["error"]
        assert state(running, "rrl_rate")["value"] == 7
        run(running, "config", "unset", "forward_for")
        assert not state(running, "forward_for")["error"]
