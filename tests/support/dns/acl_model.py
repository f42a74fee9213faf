"""A model of address lists that shares no code with Aspen."""

from collections.abc import Iterable
from ipaddress import ip_address, ip_network


def admits(acl: Iterable[str], address: str, key: str = "") -> bool:
    """The longest matching prefix decides, and a tie denies."""
    matches = []
    for entry in acl:
        text, _, name = entry.partition("#")
        network = ip_network(text.removeprefix("!"))
        if name in ("", key) and ip_address(address) in network:
            matches.append((network.prefixlen, text.startswith("!")))
    _, is_denied = max(matches, default=(0, True))
    return not is_denied
