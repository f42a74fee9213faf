"""With random ACLs, a migrated node never allows more than a real BIND, and reports what it refuses."""

import random

import pytest

from tests.support.e2e.moved_bind import (
    ZONE,
    Request,
    allowed_requests,
    empty_node,
    key_clause,
    loopback_options,
    migrate_bind,
    start_named,
    write_files,
)
from tests.support.e2e.ports import free_port
from tests.support.programs import needs
from tests.support.tiers import scaled, seeds

pytestmark = [pytest.mark.slow, needs("named")]

KEYS = ("a.", "b.")
ZONES = [f"z{number}.test." for number in range(scaled(8, large=16))]
CLIENTS = ("127.0.0.1", "127.1.0.4", "127.1.0.5", "127.1.0.6", "127.1.0.200", "127.1.9.1", "127.2.0.1")
NETWORKS = ("127.1.0.5", "127.1.0.6", "127.1.0.4/31", "127.1.0.0/24", "127.1.0.0/16", "0.0.0.0/0", "::/0")
"""There are few, so that lists often repeat one."""
ELEMENTS = (*NETWORKS, *NETWORKS, "any", "any", "none", "localhost", "localnets", "key a", "key a", "key b")
OPTIONS = ("allow-query", "allow-transfer", "allow-update")


class RandomServer:
    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._acl_names: list[str] = []

    def _list(self, depth: int = 0) -> str:
        rng = self._rng
        negation_rate = rng.choice((0, 0.5))  # BIND treats lists without negations differently.
        elements = []
        for _ in range(rng.randint(1, 5 - depth)):
            is_nested = depth < 3 and rng.random() < 0.3
            element = self._list(depth + 1) if is_nested else rng.choice((*ELEMENTS, *self._acl_names))
            elements.append(f"{'!' if rng.random() < negation_rate else ''}{element};")
        return f"{{ {' '.join(elements)} }}"

    def _options(self, rate: float) -> str:
        return " ".join(f"{option} {self._list()};" for option in OPTIONS if self._rng.random() < rate)

    def _zones(self, view: str, rate: float) -> str:
        return "\n".join(
            f'zone "{zone}" {{ type primary; file "{zone}{view}"; {self._options(0.7)} }};'
            for zone in ZONES
            if self._rng.random() < rate
        )

    def configuration(self, options: str, layout: str) -> str:
        lines = ["controls { };", *map(key_clause, KEYS)]
        for name in ("one", "two", "three", "four"):
            lines.append(f"acl {name} {self._list(depth=1)};")
            self._acl_names.append(name)
        if layout == "blackhole":
            options += f"blackhole {{ !{{ !127.1.0.0/24; any; }}; {self._list()}; 127.1.0.6; }};"
        lines.append(f"options {{ {options} {self._options(0.3)} }};")
        if layout == "views":
            clients = f"{{ !127.2.0.1; {self._list()}; 127.1.0.5; }}"
            lines.append(f"view first {{ match-clients {clients};\n{self._zones('first', 0.8)} }};")
            lines.append(f"view last {{\n{self._zones('last', 0.8)} }};")
        else:
            lines.append(self._zones("last", 1))
        return "\n".join(lines)


def is_reported_as_refused(report: dict, request: Request) -> bool:
    """Return True if a finding names the zone, the kind of request, and either its key or no key."""
    subjects = (f"{request.kind} from ", f"with the key {request.key} from ")
    return any(
        (finding["consequence"], finding["subject"]) == ("refused", request.zone)
        and request.kind in finding["message"]
        and any(subject in finding["message"] for subject in subjects)
        for finding in report["findings"]
    )


@pytest.mark.parametrize("layout", ["plain", "blackhole", "views"])
@pytest.mark.parametrize("seed", seeds(1, large=20))
def test_access_is_never_wider(tmp_path, seed, layout):
    port = free_port()
    options = f'directory "{tmp_path}"; pid-file none; recursion no; {loopback_options(port)}'
    configuration = RandomServer(seed).configuration(options, layout)
    files = {f"{zone}{view}": ZONE for zone in ZONES for view in ("first", "last")}
    write_files(tmp_path, {"named.conf": configuration, **files})
    with start_named(tmp_path, "named.conf"), empty_node(tmp_path) as node:
        report = migrate_bind(node, tmp_path / "named.conf")
        in_bind = allowed_requests(port, ZONES, CLIENTS, KEYS)
        in_aspen = allowed_requests(node.dns_address[1], ZONES, CLIENTS, KEYS)

    assert in_bind
    assert not [zone["error"] for zone in report["zones"] if zone["error"]]
    assert not in_aspen - in_bind, configuration
    for request in in_bind - in_aspen:
        assert is_reported_as_refused(report, request), (request, configuration)
    assert in_aspen == in_bind or not report["ok"]
