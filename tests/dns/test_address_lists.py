"""Address lists with negated entries, and the views, ACLs and audiences that are made of them."""

import random
from ipaddress import ip_address, ip_network

import pytest

from aspen.base.networks import UNKNOWN_ADDRESS, Networks
from aspen.dns.answer.views import Subnet, ViewTable
from aspen.dns.zones.acl import Acl
from aspen.dns.zones.audience import audience
from aspen.dns.zones.views import ViewDefinition, normalize_view
from aspen.errors import ConfigError, InputError
from aspen.operations.zone_data import ZoneSettings
from tests.support.tiers import seeds

# The first and last addresses of each family are where the two meet on the number line.
BLOCKS = [ip_network(text) for text in ("0.0.0.0/29", "255.255.255.248/29", "::/125")]
ADDRESSES = [address for block in BLOCKS for address in block] + [ip_address("9.9.9.9"), ip_address("9::")]
SUBNETS = [subnet for block in BLOCKS for bits in range(4) for subnet in block.subnets(bits)]
ENTRIES = [sign + str(each) for each in (*SUBNETS, "0.0.0.0/0", "::/0") for sign in ("", "!")]


def deciding_length(entries, address):
    """Return the length of the prefix that admits an address, or None."""
    parsed = [(ip_network(entry.lstrip("!")), entry.startswith("!")) for entry in entries]
    matches = [(network.prefixlen, is_negated) for network, is_negated in parsed if address in network]
    length, is_negated = max(matches, default=(0, not all(is_negated for _, is_negated in parsed)))
    return None if is_negated else length


def members(networks):
    return {address for address in ADDRESSES if address.packed in networks}


@pytest.mark.parametrize("seed", seeds(2, large=20))
def test_longest_prefix_decides_and_a_tie_denies(seed):
    rng = random.Random(seed)
    previous = Networks()
    for _ in range(100):
        entries = rng.sample(ENTRIES, rng.randint(1, 12))
        networks = Networks(entries)
        expected = {address for address in ADDRESSES if deciding_length(entries, address) is not None}
        assert members(networks) == expected, entries
        assert members(networks.union(previous)) == expected | members(previous)
        assert members(networks.intersection(previous)) == expected & members(previous)
        assert networks.includes(previous) == (expected >= members(previous))
        previous = networks


@pytest.mark.parametrize("seed", seeds(2, large=20))
def test_negation_applies_to_its_own_view(seed):
    rng = random.Random(seed)
    for _ in range(30):
        entries = rng.sample(ENTRIES, 30)
        views = {name: (f"1.1.1.{index}", *entries[index::3]) for index, name in enumerate("abc")}
        table = ViewTable({name: ViewDefinition(networks) for name, networks in views.items()})
        for address in ADDRESSES:
            lengths = {name: deciding_length(networks, address) for name, networks in views.items()}
            expected = sorted((name for name in views if lengths[name] is not None), key=lengths.get)[::-1]
            assert list(table.for_address(address.packed)) == expected
            assert [match.view for match in table.matches(address.packed)] == expected
        for subnet in SUBNETS:
            selected = set(table.for_subnet(Subnet(subnet[0].packed, subnet.prefixlen)))
            assert all(selected <= set(table.for_address(address.packed)) for address in subnet)


@pytest.mark.parametrize(
    ("entries", "is_admitted"),
    [
        (["0.0.0.0/1", "128.0.0.0/1", "::/0"], True),
        (["0.0.0.0/0"], False),
        (["!192.0.2.1"], False),
        ([], False),
    ],
)
def test_unknown_client_passes_only_a_list_for_everybody(entries, is_admitted):
    assert (UNKNOWN_ADDRESS in Networks(entries)) == is_admitted


def test_negated_network_excludes_in_either_notation():
    for entry in ("!10.9.0.0/16", "!::ffff:10.9.0.0/112"):
        for client in ("10.9.0.1", "::ffff:10.9.0.1"):
            assert ip_address(client).packed not in Networks(["10.0.0.0/8", entry])


@pytest.mark.parametrize("text", ["!", "!!10.0.0.0/8", "10.0.0.0/8!", "!example.com"])
def test_invalid_entry_is_named(text):
    with pytest.raises(ConfigError, match="is not a valid IP address or network"):
        Networks([text])


def test_view_needs_a_network_that_it_includes():
    with pytest.raises(InputError, match="only negated networks"):
        normalize_view(ViewDefinition(("!10.9.0.0/16",)))


@pytest.mark.parametrize(
    ("entries", "allowed"),
    [
        (("10.0.0.0/8#k", "!10.9.0.0/16"), {"10.0.0.1 k."}),
        (("10.0.0.0/8", "!10.9.0.0/16#k"), {"10.0.0.1 None", "10.0.0.1 k.", "10.9.0.1 None"}),
        (("!10.0.0.0/8#k",), set()),
        (("!10.0.0.0/8",), set()),
        (("!10.0.0.0/8", "0.0.0.0/0"), {"192.0.2.1 None", "192.0.2.1 k."}),
    ],
)
def test_negation_combines_with_keys(entries, allowed):
    requests = [(host, key) for host in ("10.0.0.1", "10.9.0.1", "192.0.2.1") for key in (None, "k.")]
    acl = Acl(entries)
    assert {f"{host} {key}" for host, key in requests if acl.allows(ip_address(host).packed, key)} == allowed
    assert acl.is_open == ("192.0.2.1 None" in allowed)


def test_audiences_are_ordered_by_their_clients():
    views = {
        "internal": ViewDefinition(("10.0.0.0/8", "!10.9.0.0/16")),
        "office": ViewDefinition(("10.1.0.0/16",)),
        "keyed": ViewDefinition(("10.2.0.0/16",), keys=("k.",)),
    }
    audiences = {
        "public": audience(views, ZoneSettings()),
        "acl": audience(views, ZoneSettings(query_acl=("10.0.0.0/8",))),
        "internal": audience(views, ZoneSettings(views=("internal",))),
        "office": audience(views, ZoneSettings(), view="office"),
        "keyed": audience(views, ZoneSettings(views=("keyed",))),
    }
    included = {
        name: {other for other in audiences if wider.includes(audiences[other])}
        for name, wider in audiences.items()
    }
    assert included == {
        "public": set(audiences),
        "acl": {"acl", "internal", "office"},
        "internal": {"internal", "office"},
        "office": {"office"},
        "keyed": {"keyed"},
    }
