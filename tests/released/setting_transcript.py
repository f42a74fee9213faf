"""Prints what a node proposes, responds and records while its cluster settings are changed.

    python setting_transcript.py FOLDER

Like `zone_transcript.py`, it runs with the code of a release as well as the current code.
"""

import asyncio
import secrets
import sys
from pathlib import Path

import aiohttp
from zone_transcript import NOW_MS, TOKEN, fix_environment, node_config, print_proposals, send, settle

import aspen
from aspen.node import bootstrap_node
from aspen.state.settings import SettingPut
from aspen.zones.secondary.catalog_state import ConsumedCatalogs, ConsumerConfig, ConsumerStatus

LEVEL = 7
KEY = "o4dksfbqk85ogzdb5osziw6befigbuxmuxkuxq8434q89uj56uyy"
POWERDNS = "/api/v1/servers/localhost"
UNDECODABLE = ("token/newer", "grant/user:newer")
REQUESTS = [
    ("PUT", "/v1/tokens/reader", {"read": ["cluster", "zone:*"], "expires_in_s": 60}),
    ("PUT", "/v1/tokens/acme", {"write": ["zone:example.com"], "only": ["www.example.com. TXT"]}),
    ("PUT", "/v1/tokens/acme", {"read": ["packets"]}),
    ("GET", "/v1/tokens", None),
    ("DELETE", "/v1/tokens/reader", None),
    ("DELETE", "/v1/tokens/newer", None),
    ("PUT", "/v1/grants/group:ops", {"admin": True}),
    ("PUT", "/v1/grants/group:ops", {"read": ["cluster"], "write": ["keys:app/"]}),
    ("GET", "/v1/grants", None),
    ("DELETE", "/v1/grants/group:ops", None),
    ("PUT", "/v1/grants/user:newer", {"admin": True}),
    ("PUT", "/v1/tsig-keys/Transfer.", {"secret": "AAAA" * 8}),
    ("PUT", "/v1/tsig-keys/transfer?replace=true", {"secret": "BBBB" * 8}),
    ("PUT", "/v1/tsig-keys/dhcp", {"secret": "CCCC" * 8, "only": ["www.example.com. A"]}),
    ("POST", f"{POWERDNS}/tsigkeys", {"name": "other", "algorithm": "hmac-sha512", "key": "DDDD" * 8}),
    ("GET", "/v1/tsig-keys", None),
    ("DELETE", "/v1/tsig-keys/DHCP.", None),
    ("DELETE", f"{POWERDNS}/tsigkeys/other.", None),
    ("PUT", "/v1/views/lan", {"networks": ["10.0.0.0/8"], "keys": ["transfer"], "secondaries": ["::1"]}),
    ("PUT", f"{POWERDNS}/networks/10.0.0.0/8", {"view": "vpn"}),
    ("DELETE", "/v1/views/lan", None),
    ("PUT", "/v1/zone-defaults", {"nameservers": ["a.example.net", "b.example.net"]}),
    ("POST", "/v1/zones", {"name": "example.com", "nameservers": ["a.example.net."]}),
    ("PUT", "/v1/zone-defaults", {"nameservers": []}),
    ("PUT", f"{POWERDNS}/zones/example.com./metadata/ALLOW-AXFR-FROM", {"metadata": ["127.0.0.1"]}),
    ("POST", "/v1/zones/catalog.example/catalog", {"settings": {}}),
    ("POST", "/v1/zones/aspen.local/dnssec", {}),
    ("POST", "/v1/zones/aspen.local/dnssec", {"step": "rollover"}),
    ("DELETE", "/v1/zones/aspen.local/dnssec?force=true", None),
    ("PUT", f"/v1/packets/denied/{KEY}", "déjà vu"),
    ("GET", "/v1/packets/denied", None),
    ("DELETE", f"/v1/packets/denied/{KEY}", None),
    ("GET", "/v1/audit?kind=access", None),
    ("GET", "/v1/audit?kind=settings", None),
    ("GET", "/v1/audit?kind=dnssec", None),
]


async def consume_catalog(node) -> None:
    """Write the settings directly, because the requests would need a primary."""
    catalogs = ConsumedCatalogs(node.proposer, node.zones)
    await catalogs.put_config(99, ConsumerConfig(b"\x07catalog\x00"))
    await catalogs.put_status(99, ConsumerStatus(serial=1, held=2))
    await catalogs.put_config(99, ConsumerConfig(b"\x07catalog\x00", confirmed_at_ms=NOW_MS))
    await catalogs.remove(99)


async def main(folder: Path) -> None:
    fix_environment(LEVEL, seed=1)
    secrets.token_urlsafe = lambda size: "s" * size
    async with await bootstrap_node(node_config(folder)) as node:
        await settle(node, LEVEL)
        print_proposals(node)
        for name in UNDECODABLE:
            await node.proposer.propose(SettingPut(name, b"another format"))
        await consume_catalog(node)
        url = "http://{}:{}".format(*node.http.address)
        async with aiohttp.ClientSession(url, headers={"Authorization": f"Bearer {TOKEN}"}) as session:
            for request in REQUESTS:
                await send(session, request)


if __name__ == "__main__":
    print(Path(aspen.__file__).parents[1])
    asyncio.run(main(Path(sys.argv[1])))
