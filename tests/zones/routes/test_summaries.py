"""Errors and findings have a summary and fields, so that no client has to parse their wording."""

import json

import pytest

from aspen.dns.dnssec.parent_problems import decode_parent_problem
from tests.support.http.http_fakes import Connection
from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import ZONE, change_records, create_zone, op

pytestmark = pytest.mark.both_loops

FILE = "@ 60 SOA ns1 me 1 7200 900 86400 60\n@ 60 NS ns1\n"
DNSKEY = f"256 3 15 {'A' * 43}="


@pytest.fixture
async def node(tmp_path):
    async with quiet_node(tmp_path) as node:
        await create_zone(node)
        yield node
        await Connection.close_all()


async def send(node, method: str, path: str, body: str | dict) -> dict:
    text = body if isinstance(body, str) else json.dumps(body)
    return (await node.request(method, path, text.encode())).json


def adding(name: str, rrtype: str, data: str) -> dict:
    return {"changes": [op("add", name, rrtype, data)]}


async def test_only_the_reason_has_advice_for_the_command_line(node):
    for method, path, body, advice, summary in (
        ("POST", f"{ZONE}/import", FILE + "$INCLUDE hosts\n", "`aspen", "$INCLUDE is not supported here"),
        ("POST", f"{ZONE}/import", "+www.example.com:192.0.2.1:60\n", "--from", "this is tinydns data"),
        ("POST", f"{ZONE}/import", FILE + "@ 60 NSEC a A\n", "--presigned", "NSEC is a DNSSEC record"),
        ("POST", f"{ZONE}/records", adding("@", "NSEC", "a A"), "--presigned", "NSEC is a DNSSEC record"),
        ("POST", f"{ZONE}/records", adding("@", "DNSKEY", DNSKEY), "`aspen", "a DNSKEY can only be added"),
        ("POST", f"{ZONE}..lab/records", adding("a", "TXT", "b"), "`aspen", "there is no view lab"),
        ("POST", f"{ZONE}/primaries", {"primaries": ["127.0.0.1#k"]}, "--replace", "there is a zone"),
        ("POST", "/v1/zones/b.test/primaries", {"primaries": ["127.0.0.1#k"]}, "`aspen", "there is no TSIG"),
        ("PATCH", "/v1/views/lab", {"keys": ["k"]}, "`aspen", "there is no TSIG key"),
        ("PUT", "/v1/tsig-keys/k", {"secret": "AAAA"}, "`aspen", "the secret must be"),
    ):
        error = await send(node, method, path, body)
        for each in (error, *error.get("mistakes", ())):
            assert advice in each["reason"]
            assert advice not in each["summary"]
            assert each["summary"].startswith(summary)


async def test_input_that_looks_like_advice_is_kept(node):
    error = await send(node, "PATCH", ZONE, {"settings": {"a: `aspen --b`": 1}})
    assert "a: `aspen --b`" in error["summary"] == error["reason"]


async def test_errors_name_the_invalid_field(node):
    for method, path, body, code, field in (
        ("PATCH", ZONE, {"settings": {"query_acl": ["office"]}}, "rule_broken", "query_acl"),
        ("PATCH", ZONE, {"settings": {"default_ttl_s": 2**31}}, "rule_broken", "default_ttl_s"),
        ("POST", f"{ZONE}/records", adding("www", "A", "192.0.2"), "rule_broken", "data"),
        ("POST", f"{ZONE}/records", adding("my..address", "A", "192.0.2.1"), "rule_broken", None),
        ("PUT", "/v1/tokens/what!", {}, "bad_request", "name"),
        ("PUT", "/v1/tsig-keys/a..b", {}, "bad_request", "name"),
        ("PUT", "/v1/tsig-keys/k", {"only": ["name NOTATYPE"]}, "bad_request", None),
    ):
        error = await send(node, method, path, body)
        assert (error["error"], error.get("field")) == (code, field)


async def test_findings_name_the_missing_target(node):
    await change_records(node, op("add", "@", "MX", "10 mail"), op("add", "a", "HTTPS", "1 gone port=8443"))
    findings = {each["type"]: each for each in (await node.get_json(f"{ZONE}/check"))["findings"]}
    for rrtype, target in (("MX", "mail.example.com."), ("HTTPS", "gone.example.com.")):
        finding = findings[rrtype]
        assert finding["target"] == target
        assert finding["reason"] == f"{finding['data']}: {finding['summary']}"


async def test_signing_warnings_have_summaries(node):
    await send(node, "POST", f"{ZONE}/dnssec", {})
    await change_records(node, op("set", "@", "SOA", "ns1 me 2100000000 7200 900 99999999 60"))
    status = await node.get_json(f"{ZONE}/dnssec")
    (warning,), (summary,) = status["warnings"], status["warning_summaries"]
    assert warning.startswith(f"{summary}: `aspen record set")
    assert summary in [each["summary"] for each in (await node.get_json(f"{ZONE}/check"))["findings"]]


@pytest.mark.parametrize(
    ("stored", "problem", "server"),
    [
        ("", "", ""),
        ("its servers aren't found: the query was refused", "no-servers", ""),
        ("its servers can't be found: no resolver answers", "no-servers", ""),
        ("reject.test. doesn't answer", "unreachable", "reject.test."),
        ("ns. has no address", "unreachable", "ns."),
        ("ns. doesn't serve the parent zone", "unreachable", "ns."),
        ("ns. doesn't have it", "no-ds", "ns."),
        ("ns. has that of another key instead: resolvers refuse the zone", "foreign-ds", "ns."),
        ("ns. has the DS of another key instead, so resolvers reject the zone", "foreign-ds", "ns."),
        ("ns. still has that of key 7", "obsolete-ds", "ns."),
        ("ns. still has the DS of key 7", "obsolete-ds", "ns."),
    ],
)
def test_parent_problems_that_releases_store_are_decoded(stored, problem, server):
    assert decode_parent_problem(stored) == (problem, server)
