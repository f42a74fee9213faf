"""What `export` and `apply` do after somebody has changed the cluster without the directory."""

from __future__ import annotations

import asyncio
import base64
import secrets
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from aspen.apply import apply, export
from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.errors import ClientError, ConfigError
from tests.support.programs import needs
from tests.support.real_node import real_node, url_of

HEAD = "$TTL 300\n@ SOA ns.example.net. hostmaster 7 7200 900 1209600 300\n@ NS ns.example.net.\n"
ZONE = '[zones."a.test"]\nfile = "a.zone"\n'


@pytest.fixture
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Any]:
    async with real_node(tmp_path_factory.mktemp("node"), admin_token="a" * 32) as running:
        yield running


@pytest.fixture
async def client(node: Any) -> AsyncIterator[NodeClient]:
    async with NodeClient(url_of(node), token="a" * 32) as connected:
        yield connected


def write(path: Path, toml: str, zone: str = HEAD) -> None:
    (path / "dns.toml").write_text(toml)
    (path / "a.zone").write_text(zone)


def new_secret() -> str:
    return base64.b64encode(secrets.token_bytes(32)).decode()


async def addresses(client: NodeClient) -> dict[str, list[str]]:
    rrsets = await NodeZones(client).records("a.test")
    return {each["name"].partition(".")[0]: each["data"] for each in rrsets if each["type"] == "A"}


async def test_an_export_neither_unsigns_nor_lowers_ttls_later(client: NodeClient, tmp_path: Path) -> None:
    write(tmp_path, ZONE + "default_ttl_s = 900\n" + ZONE.replace("a.test", "192.0.2.0/24."))
    await apply(client, tmp_path)
    exported = tmp_path / "exported"
    await export(client, exported)
    assert "dnssec" not in (exported / "dns.toml").read_text()
    with (exported / "zones/a.test.zone").open("a") as file:
        file.write("shop 60 A 192.0.2.1\nwww A 192.0.2.2\n")
    (step,) = (await apply(client, exported, prune=True)).steps
    assert "+ www.a.test. 900 A 192.0.2.2" in step.diff
    await NodeZones(client).secure("a.test", {"parents": ["127.0.0.1:5399"]})
    with pytest.raises(ConfigError, match="the zone is signed"):
        await apply(client, exported)


async def test_an_export_says_what_handwritten_files_lose(client: NodeClient, tmp_path: Path) -> None:
    write(tmp_path, "# Ours\n" + ZONE, HEAD + "$INCLUDE mail\n$GENERATE 1-2 h$ A 192.0.2.$\n")
    (tmp_path / "mail").write_text("@ MX 1 mx.example.net.\n")
    await apply(client, tmp_path)
    assert (await export(client, tmp_path)).warnings == []
    zones = NodeZones(client)
    await zones.change("a.test", [{"op": "set", "name": "x", "type": "A", "data": ["192.0.2.9"]}])
    (tmp_path / "other").mkdir()
    write(tmp_path / "other", ZONE.replace("a.test", "b.test"))
    await apply(client, tmp_path / "other")
    with pytest.raises(ClientError, match=r"loses the \$INCLUDE lines"):
        await export(client, tmp_path)
    assert (await export(client, tmp_path, force=True)).warnings == [
        f"a.test. loses the $INCLUDE lines and $GENERATE lines of {tmp_path / 'a.zone'}",
        "dns.toml loses its comments",
        "dns.toml gains the zone b.test.",
    ]
    await zones.configure("a.test", {"default_ttl_s": 60})
    assert (await export(client, tmp_path, force=True)).warnings == []


@needs("nsupdate")
async def test_static_and_dhcp_names_share_a_zone(node: Any, client: NodeClient, tmp_path: Path) -> None:
    toml = ZONE + 'ignore = ["*.a.test A,DHCID"]\nupdate_acl = ["127.0.0.1"]\n'
    write(tmp_path, toml, HEAD + "server A 192.0.2.1\nold A 192.0.2.2\n")
    await apply(client, tmp_path)
    script = f"""server 127.0.0.1 {node.dns_address[1]}
zone a.test
update add laptop.a.test 60 A 192.0.2.100
update add laptop.a.test 60 DHCID AAIBY2/AuCccgoJbsaxcQc9TUapptP69lOjxfNuVAA2kjEA=
update add server.a.test 300 A 192.0.2.101
send
"""
    nsupdate = await asyncio.create_subprocess_exec("nsupdate", stdin=asyncio.subprocess.PIPE)
    await nsupdate.communicate(script.encode())
    assert nsupdate.returncode == 0

    write(tmp_path, toml, HEAD + "server A 192.0.2.1\nnas A 192.0.2.3\n")
    await apply(client, tmp_path, prune=True)
    assert await addresses(client) == {
        "laptop": ["192.0.2.100"],
        "nas": ["192.0.2.3"],
        "old": ["192.0.2.2"],  # Without its line, it is left to others.
        "server": ["192.0.2.1"],
    }
    assert await NodeZones(client).records("a.test", "laptop", "DHCID")
    assert (await apply(client, tmp_path, drift_only=True)).steps == []
    assert (await export(client, tmp_path)).written == []

    write(tmp_path, toml, HEAD + "server A 192.0.2.9\nmistake A\nnas A 192.0.2.3\n")
    await export(client, tmp_path, force=True)
    lines = (tmp_path / "a.zone").read_text().splitlines()
    assert [line for line in lines if line[0] not in "$@"] == [
        "nas\t300\tIN\tA\t192.0.2.3",
        "server\t300\tIN\tA\t192.0.2.1",
    ]


@pytest.mark.parametrize("kind", ["token", "tsig-key"])
async def test_a_revoked_secret_returns_only_with_force(
    client: NodeClient, tmp_path: Path, kind: str
) -> None:
    table = '[tokens.ci]\nread = ["zone:*"]\n' if kind == "token" else "[tsig_keys.ci]\n"
    table += 'secret_env = "SECRET"\n'
    first, second = {"SECRET": new_secret()}, {"SECRET": new_secret()}
    write(tmp_path, table)
    await apply(client, tmp_path, environment=first)
    await (client.token_delete if kind == "token" else client.tsig_key_delete)("ci")

    with pytest.raises(ConfigError, match=r"it was revoked: .* new secret in the variable SECRET"):
        await apply(client, tmp_path, environment={})
    for name in ("renamed", "ci"):
        write(tmp_path, table.replace("ci]", f"{name}]"))
        with pytest.raises(ClientError, match=f"brings back a revoked secret for {kind} {name}") as raised:
            await apply(client, tmp_path, environment=first)
        assert raised.value.code == "needs_force"
    assert len((await apply(client, tmp_path, environment=first, drift_only=True)).steps) == 1

    assert (await apply(client, tmp_path, environment=second)).warnings == []
    assert len((await apply(client, tmp_path, environment=first, force=True)).steps) == 1
    assert (await apply(client, tmp_path, environment=first)).steps == []
    with pytest.raises(ClientError, match="revoked secret"):  # The forced run has replaced it.
        await apply(client, tmp_path, environment=second, dry_run=True)


async def test_an_export_keeps_unusual_names(client: NodeClient, tmp_path: Path) -> None:
    zones = NodeZones(client)
    for name in ("192.0.2.0/24.", "192.0.2.0/23.", r"b\195\188cher.test."):
        await zones.create({"name": name, "nameservers": ["ns.example.net."]})
    await zones.set_view("lan", networks=["10.0.0.0/8"])
    for view in ("", "lan"):
        await zones.set_forward("a/b.test.", ["192.0.2.1"], view=view)
    await export(client, tmp_path)
    assert (await apply(client, tmp_path, prune=True)).steps == []
