"""`aspen pkarr`: keys, and the signed records published under them, at a node, relays and the DHT.

Of several packets of a key, the newest counts. If the stored one was signed by a clock that ran ahead, ours
is signed again with a timestamp one microsecond later than that.
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from aspen import errors
from aspen.base.z32 import encode_key
from aspen.cli.command import Group, Options, argument, option
from aspen.cli.common import Nodes, Output, print_json, printable
from aspen.cli.failures import Exit
from aspen.cli.names import TypedRecord, new_records, ttl_argument

if TYPE_CHECKING:
    from aspen.client.calls import NodeCalls
    from aspen.identity import Identity
    from aspen.pkarr.client import ResolvedKey
    from aspen.pkarr.core.explain import Field
    from aspen.pkarr.core.packet import SignedPacket

SignPacket = Callable[[int], "SignedPacket"]
"""Signs a packet with the present time, or later than a timestamp (in microseconds) if that is ahead."""


class Places(Options):
    """Relays and the DHT, instead of a node."""

    def __init__(
        self,
        relay: Annotated[
            list[str] | None,
            option(
                "URL",
                "Use this pkarr relay instead of the node at --addr. Repeatable. Example: "
                "https://dns.iroh.link/pkarr",
            ),
        ] = None,
        dht: Annotated[
            bool, option("--dht", "Use the BitTorrent DHT instead of the node at --addr.")
        ] = False,
        bootstrap: Annotated[
            list[str] | None, option("HOST:PORT", "With --dht: the first DHT node to ask. Repeatable.")
        ] = None,
    ) -> None:
        self._relays, self._dht, self._bootstrap = relay or [], dht, bootstrap
        self.given = bool(relay or dht)

    async def open(self, stack: AsyncExitStack) -> list[Any]:
        """Clients of the places, open until the stack is closed."""
        from aspen.pkarr.client import DhtSource, PkarrRelayClient
        from aspen.pkarr.dht import DhtClient, parse_bootstrap

        opened: list[Any] = [await stack.enter_async_context(PkarrRelayClient(url)) for url in self._relays]
        if self._dht:
            client = DhtClient(parse_bootstrap(self._bootstrap))
            await client.start()
            stack.push_async_callback(client.close)
            opened.append(DhtSource(client))
        return opened


def prepare(
    output: Output, key_file: Path, typed: list[str], ttl: int = 0
) -> tuple[SignPacket, list[TypedRecord]]:
    """A function that signs these records, and the records as they are read. If the key doesn't exist, it is
    created for them."""
    from aspen.identity import Identity
    from aspen.pkarr.core.packet import SignedPacket
    from aspen.pkarr.core.records import build_message

    is_new = bool(typed) and not key_file.exists()
    identity = Identity.generate() if is_new else Identity.load(key_file)
    _, records = new_records(typed, identity.z32, output.note)
    texts = [f"{name} {ttl if own is None else own} {rrtype} {data}" for name, own, rrtype, data in records]
    message = build_message(identity.endpoint_id, texts)
    if is_new:  # only now that the records are known to be valid
        identity.save(key_file)
        output.note(f"created a new key: {key_file} (keep it secret)")

    def sign(after_us: int) -> SignedPacket:
        return SignedPacket.sign(identity, message, max(time.time_ns() // 1_000, after_us + 1))

    return sign, records


async def put(client: NodeCalls, sign: SignPacket) -> SignedPacket:
    """Publish at a node. Returns the packet that it accepted; raises `ClientError`."""
    packet = sign(0)
    try:
        await client.pkarr_put(packet.z32, packet.payload)
    except errors.ClientOlder as older:
        packet = sign(older.stored_timestamp_us)
        try:
            await client.pkarr_put(packet.z32, packet.payload)
        except errors.ClientError as error:
            if error.code != "timestamp":
                raise
            wait_s = packet.timestamp_us // 1_000_000 - int(time.time()) + 1
            reason = f"the stored packet was signed {wait_s} seconds ahead: try again after that time"
            raise errors.ClientError(error.status, error.code, reason) from None
    return packet


def publish_at(places: Places, sign: SignPacket, output: Output) -> None:
    """Publish at all places and print the results. Exits 1 unless all accepted the packet."""
    import asyncio

    async def run() -> tuple[SignedPacket, dict[str, str]]:
        async with AsyncExitStack() as stack:
            opened = await places.open(stack)
            packet = sign(0)
            newest_us, problems = await _publish(opened, packet)
            if newest_us:
                packet = sign(newest_us)
                _, problems = await _publish(opened, packet)
            return packet, problems

    packet, problems = asyncio.run(run())
    results = [{"name": name, "published": not why, "reason": why} for name, why in problems.items()]
    lines = [packet.z32, *(f"{name}: {why or 'published'}" for name, why in problems.items())]
    output.show({**_named(packet), "places": results}, "\n".join(lines))
    if any(problems.values()):
        raise SystemExit(Exit.FAILED)


async def _publish(places: Sequence[Any], packet: SignedPacket) -> tuple[int, dict[str, str]]:
    """The timestamp of the newest packet that made a place refuse ours (or 0), and each place's reason."""
    import asyncio

    async def publish(place: Any) -> tuple[int, str]:
        try:
            newer = await place.publish(packet)
        except errors.NetworkError as error:
            return 0, str(error)
        if newer is None:
            return 0, ""
        return newer.timestamp_us, f"a newer packet is stored there ({newer.timestamp_us})"

    answers = await asyncio.gather(*map(publish, places))
    problems = {place.name: problem for place, (_, problem) in zip(places, answers, strict=True)}
    return max(timestamp_us for timestamp_us, _ in answers), problems


_KEY_FILE_BYTES = 64
_READ_BYTES = 65_536
"""Of a file that is shown; no packet is so long."""


def _read(file: Path) -> bytes:
    if str(file) == "-":
        return sys.stdin.buffer.read(_READ_BYTES)
    try:
        with file.open("rb") as opened:
            return opened.read(_READ_BYTES)
    except OSError as error:
        raise errors.InputError(f"can't read {file}: {error.strerror or error}") from None


def _print(fields: list[Field]) -> None:
    for field in fields:
        where = f"{field.offset:>5} {field.size:>5}  {field.name}"
        print(f"{where}: {printable(_readable(field))}")
        if field.problem:
            print(f"{'':>11}  ↑ {printable(field.problem)}")


def _readable(field: Field) -> str:
    if field.name != "timestamp":
        return field.value
    seconds = int(field.value.split()[0]) // 1_000_000
    try:
        when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))
    except (OverflowError, ValueError, OSError):
        return field.value
    return f"{field.value} ({when})"


app = Group("Publish and resolve signed records.")

KeyFile = Annotated[Path, option("--key FILE", "File with the secret key: 64 hexadecimal digits.")]


@app.command()
def keygen(
    output: Output,
    file: Annotated[Path, argument("FILE", "The new file of the secret key (mode 0600).")],
) -> None:
    """Create a key and print its public half. An existing file is never overwritten."""
    from aspen.identity import Identity

    identity = Identity.generate()
    try:
        identity.save(file)
    except FileExistsError:
        raise errors.AspenError(f"{file} exists already; a key is not overwritten") from None
    _show_key(output, identity)


@app.command()
def show(
    output: Output,
    file: Annotated[
        Path, argument("FILE", "A file with a secret key or a packet; - reads a packet from standard input.")
    ],
    key: Annotated[str | None, option("KEY", "The public key with which to verify a packet.")] = None,
) -> None:
    """Print the public half of a key; or the fields of a packet, and what is wrong with them.

    A packet is what `publish --out` writes and a relay's GET returns: signature, timestamp, DNS message.
    Exits 1 if something is wrong.
    """
    from aspen.identity import Identity, parse_endpoint_id

    data = _read(file)
    if key is None and len(data.strip()) <= _KEY_FILE_BYTES and str(file) != "-":
        _show_key(output, Identity.load(file))
        return
    from aspen.pkarr.core.explain import explain

    fields = explain(data, None if key is None else parse_endpoint_id(key))
    wrong = sum(bool(field.problem) for field in fields)
    shown = [
        {name: value for name, value in each._asdict().items() if name != "problem" or value}
        for each in fields
    ]
    document = {"bytes": len(data), "valid": not wrong, "fields": shown}
    output.show(document, lambda: _print(fields))
    if wrong:
        output.note(f"{wrong} of {len(fields)} fields are wrong")
        raise SystemExit(Exit.FAILED)


@app.command()
def publish(
    places: Places,
    nodes: Nodes,
    records: Annotated[
        list[str],
        argument(
            "RECORD",
            "Records as dig prints them, names relative to the key: '_iroh TXT \"relay=https://…\"', "
            "'@ 60 A 192.0.2.1'.",
        ),
    ],
    key: KeyFile,
    ttl: Annotated[
        int, option("SECONDS", "TTL of records that have none: 300 or 5m.", parser=ttl_argument)
    ] = 30,
    out: Annotated[
        Path | None,
        option("FILE", "Write the packet to this file instead, for `curl -X PUT --data-binary @FILE`."),
    ] = None,
) -> None:
    """Sign the records with the key and publish them. They replace the key's previous records.

    If the key file doesn't exist, it is created. With several relays and the DHT, the packet goes to all of
    them; the command exits 1 if one of them did not accept it.
    """
    sign, read = prepare(nodes, key, records, ttl)
    if out is None and places.given:
        publish_at(places, sign, nodes)
        return
    if out is None:

        async def action(client: NodeCalls) -> tuple[SignedPacket, str | None, dict[str, Any]]:
            return await put(client, sign), client.base.host, await _dns_status(client)

        packet, host, where = nodes.ask(action)
        dig = _dig_command(packet.z32, read[0], host, where)
        text = f"published; ask any node for it:\n  {dig}"
    else:
        from aspen.client.calls import parse_url

        packet = sign(0)
        out.write_bytes(packet.payload)
        url = parse_url(nodes.addrs[0])
        dig = _dig_command(packet.z32, read[0], url.host, {})
        curl = f"curl -X PUT --data-binary @{out} {url}/pkarr/{packet.z32}"
        text = f"written to {out}; publish it with:\n  {curl}"
    nodes.show({**_named(packet), "published": out is None, "dig": dig}, f"{packet.z32}\n{text}")


@app.command()
def delete(places: Places, nodes: Nodes, key: KeyFile) -> None:
    """Remove the key's records: publish a packet without records, which replaces the previous one."""
    sign, _ = prepare(nodes, key, [])
    if places.given:
        publish_at(places, sign, nodes)
        return
    packet = nodes.ask(lambda client: put(client, sign))
    nodes.show({**_named(packet), "deleted": True}, f"{packet.z32} has no records any more")


_KEY_WITHIN: Final = re.compile(r"(?<![^:/@.])[a-z1-9]{52}(?![^.:/?#])", re.IGNORECASE)
"""In `pk:KEY`, URLs and names, as clients of pkarr take them."""


@app.command()
def resolve(
    places: Places,
    nodes: Nodes,
    public_key: Annotated[
        str,
        argument(
            "KEY", "The public key: 52 z-base-32 characters, also in a URL or name, or 64 hexadecimal digits."
        ),
    ],
    dns: Annotated[
        str | None,
        option(
            "SERVER",
            "Ask this DNS server (host, host:port, `system`) for _iroh. DNS answers can't be verified.",
        ),
    ] = None,
    origin: Annotated[str, option("NAME", "With --dns: the origin of the keys' names.")] = "dns.iroh.link",
) -> None:
    """Find the records of KEY, verify the signature, and print them. Exits 3 if there are none.

    If you ask several relays and the DHT, the newest packet is printed.
    """
    from aspen.identity import parse_endpoint_id

    within = _KEY_WITHIN.search(public_key)
    key = parse_endpoint_id(within[0].lower() if within else public_key)
    if places.given or dns is not None:
        _show_resolution(nodes, _resolve_at(places, key, dns, origin), key)
        return

    from aspen.pkarr.core.packet import SignedPacket

    _show_packet(nodes, SignedPacket.parse(key, nodes.ask(lambda client: client.pkarr_get(encode_key(key)))))


def _resolve_at(places: Places, key: bytes, server: str | None, origin: str) -> ResolvedKey:
    """Ask relays, the DHT and a DNS server."""
    import asyncio

    from aspen.dns.client import PlainDns, parse_server
    from aspen.pkarr.client import DnsSource, Resolver

    async def run() -> ResolvedKey:
        async with AsyncExitStack() as stack:
            sources = await places.open(stack)
            servers = [parse_server(server)] if server not in (None, "system") else []
            dns = [DnsSource(origin, PlainDns(servers))] if server is not None else []
            return await Resolver(sources, dns).resolve(key)

    return asyncio.run(run())


# --- what is printed --------------------------------------------------------------------------


def _named(packet: SignedPacket) -> dict[str, Any]:
    return {"public_key": packet.z32, "timestamp_us": packet.timestamp_us}


def _show_resolution(output: Output, found: ResolvedKey, key: bytes) -> None:
    if not output.as_json or found.packet is None:
        for failure in found.failures:
            print(f"aspen: {failure}", file=sys.stderr)
    if found.packet is not None:
        _show_packet(output, found.packet, found.source)
    elif found.info is not None:
        lines, z32 = found.info.records(), encode_key(key)
        document = {"public_key": z32, "verified": False, "source": found.source, "records": lines}
        head = f"; {z32} by {found.source}, not verified: DNS has no signatures"
        output.show(document, "\n".join([head, *map(printable, lines)]))
    elif found.failures:
        raise errors.ClientUnavailable(
            0, "unreachable", "no packet was found, and not every place has answered"
        )
    else:
        raise errors.ClientNotFound(404, "not_found", "no place has a packet of this key")


def _show_packet(output: Output, packet: SignedPacket, source: str = "") -> None:
    from aspen.pkarr.core.records import format_message

    lines = format_message(packet.message)
    if output.as_json:
        found_by = {"source": source} if source else {}
        print_json({**_named(packet), "records": lines, "verified": True, **found_by})
        return
    when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(packet.timestamp_us / 1_000_000))
    by = f" by {source}" if source else ""
    print(f"; {packet.z32}{by}, signed {when}, signature verified")
    for line in lines:
        print(printable(line.expandtabs(1)))


async def _dns_status(client: NodeCalls) -> dict[str, Any]:
    """The node's DNS port and origins. Empty if its status is closed to this client, who may still
    publish."""
    try:
        return (await client.status()).get("dns") or {}
    except errors.ClientError:
        return {}


def _dig_command(z32: str, record: TypedRecord, host: str | None, where: dict[str, Any]) -> str:
    """The command that asks the node for the record."""
    from aspen.config import DEFAULT_DNS_PORT, DEFAULT_ORIGIN

    name = z32 if record.owner == "@" else f"{record.owner}.{z32}"
    origin = (where.get("origins") or [DEFAULT_ORIGIN])[0].strip(".")
    full_name = f"{name}.{origin}" if origin else f"{name}."
    return f"dig @{host} -p {where.get('port', DEFAULT_DNS_PORT)} {full_name} {record.type.upper()}"


def _show_key(output: Output, identity: Identity) -> None:
    text = identity.z32  # alone when piped, so that $(…) is the key
    if sys.stdout.isatty():
        text += f"\nhexadecimal: {identity.endpoint_id.hex()}"
    output.show({"public_key": identity.z32, "public_key_hex": identity.endpoint_id.hex()}, text)
