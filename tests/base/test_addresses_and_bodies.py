"""The parser for `host:port` and the reader for response bodies, which all clients and settings share."""

from types import SimpleNamespace

import pytest

from aspen.api import ClusterNode, InitRequest, RaftControlClient
from aspen.base.addresses import split_host_port, split_peer_address
from aspen.base.bodies import read_body
from aspen.deterministic import DeterministicCluster
from aspen.dns.wire.notification import parse_target
from aspen.errors import ControlPlaneError
from aspen.pkarr.dht import parse_bootstrap

pytestmark = pytest.mark.both_loops


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("192.0.2.1:5300", "192.0.2.1", 5300),
        ("ns.example:65535", "ns.example", 65535),
        ("[2001:db8::1]:1", "2001:db8::1", 1),
        ("[fe80::1%eth0]:053", "fe80::1%eth0", 53),
    ],
)
def test_address_with_a_port(text, host, port):
    assert split_host_port(text) == split_host_port(text, 99) == (host, port)


@pytest.mark.parametrize("text", ["192.0.2.1", "ns.example", "2001:db8::1", "[2001:db8::1]", "::1:53"])
def test_address_without_a_port_needs_a_default(text):
    assert split_host_port(text) is None
    assert split_host_port(text, 99) == (text.strip("[]"), 99)


def test_malformed_addresses():
    malformed = ["", ":53", "a:", "a:0", "a:65536", "a:-1", "a:²", "a:53\n", "a:" + "9" * 5_000]
    malformed += ["[::1", "::1]", "[::1]53", "[]:53", "[::1]:"]
    assert [text for text in malformed if split_host_port(text, 99)] == []


def test_stored_notify_target_without_its_closing_bracket_still_parses():
    assert str(parse_target("[2001:db8::1")) == "[2001:db8::1]:53"


@pytest.mark.parametrize("text", ["fd00::1:7300", "[fd00::1]:7300"])
def test_peer_address_needs_no_brackets(text):
    assert split_peer_address(text) == ("fd00::1", 7300)
    assert parse_bootstrap([text]) == [("fd00::1", 7300)]


@pytest.mark.parametrize("text", ["2001:db8::1", "[::1", "fd00::1:0", "fd00::1:abcd"])
def test_peer_address_needs_a_valid_port(text):
    assert split_peer_address(text) is None


async def test_member_needs_a_port():
    member = DeterministicCluster([1])[1]
    with pytest.raises(ControlPlaneError.InvalidRequest, match="is not host:port"):
        await RaftControlClient(member).init(
            InitRequest([ClusterNode(1, "2001:db8::1", member.identity.z32)])
        )


@pytest.mark.parametrize("chunks", [[b"abcd"], [b"a", b"b", b"c", b"d"]])
@pytest.mark.parametrize(("limit", "body"), [(9, b"abcd"), (4, b"abcd"), (2, b"abc")])
async def test_body_is_the_same_however_it_arrives(chunks, limit, body):
    async def iter_any():
        for chunk in chunks:
            yield chunk

    assert await read_body(SimpleNamespace(content=SimpleNamespace(iter_any=iter_any)), limit) == body
