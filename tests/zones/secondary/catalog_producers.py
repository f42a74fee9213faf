"""Runs Knot and BIND as primaries that publish a catalog zone (RFC 9432)."""

from collections.abc import Sequence

from tests.support.e2e.secondaries import CATALOG, HOST, Bind, Knot, Server, contents_at, serial_at
from tests.support.waiting import wait_until

_HEAD = "$TTL 300\n@ SOA invalid. hostmaster {} 3600 600 86400 300\n@ NS invalid.\n"


class Producer(Server):
    members: Sequence[str] = ()
    version = 0

    def produce(self, members: Sequence[str]) -> None:
        """Serve exactly these zones from now on, and list them in the catalog."""
        self.members = members
        self.version += 1
        for name in members:
            (self.folder / f"{name}zone").write_text(_HEAD.format(self.version) + f"www TXT {name}\n")
        self.write_catalog()
        if self.alive:
            self.write_configuration()
            self.reload()
        else:
            self.start()
            wait_until(lambda: serial_at(self.port, members[-1]), "the members are served", 60)
            # Knot refuses ordinary queries for a catalog.
            wait_until(lambda: contents_at(self.port, signed=True, zone=CATALOG), "the catalog is served", 60)

    def write_catalog(self) -> None:
        """Write the catalog's zone file, unless the server generates the catalog."""

    def without_zones(self, zone_keyword: str) -> str:
        return super().settings().rpartition(f"\n{zone_keyword}")[0]


class KnotProducer(Producer, Knot):
    loading = "zonefile-load: whole"

    def settings(self) -> str:
        zones = [f"  - domain: {CATALOG}\n    template: usual\n    catalog-role: generate\n"]
        for name in self.members:
            zones.append(f"  - domain: {name}\n    template: usual\n    catalog-role: member\n")
            zones.append(f"    catalog-zone: {CATALOG}\n    catalog-group: ignored\n")
        return self.without_zones("zone:") + "\nzone:\n" + "".join(zones)


class BindProducer(Producer, Bind):
    def write_catalog(self) -> None:
        records = "".join(f"{name.replace('.', '-')}id.zones PTR {name}\n" for name in self.members)
        (self.folder / f"{CATALOG}zone").write_text(_HEAD.format(self.version) + f"version TXT 2\n{records}")

    def settings(self) -> str:
        key = f'key "{self.address.partition("#")[2]}";'
        peers = "".join(f"{HOST} port {port} {key} " for port in self.peers)
        role = f"type primary; also-notify {{ {peers}}}; allow-transfer {{ {key} }};"
        zones = [f'\nzone "{name}" {{ file "{name}zone"; {role} }};' for name in (CATALOG, *self.members)]
        return self.without_zones("zone ") + "".join(zones) + "\n"
