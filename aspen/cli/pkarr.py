"""`aspen pkarr`: create keys, and publish and resolve signed records using a node, pkarr relays or the DHT.

Of two packets for the same key, the one with the newer timestamp wins. The stored packet may have been signed
on a machine whose clock was ahead, and would then win over a new packet. In that case the new packet is
signed again, with a timestamp one microsecond after the stored one.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn

from aspen import errors
from aspen.base.decoding import NotText, decode_text
from aspen.base.limits import PKARR_RECORD_FILE_BYTES, PKARR_RETENTION_MS
from aspen.base.z32 import encode_key
from aspen.cli.command import Group, Options, argument, option
from aspen.cli.common import Nodes, Output, print_json, printable, warn
from aspen.cli.durations import duration
from aspen.cli.failures import Exit, SourcesUnavailable
from aspen.cli.names import ParsedRecord, parse_new_records, ttl_argument
from aspen.cli.pkarr_admin import PublicKey, key_list_commands, list_packets, parse_public_key, remove_packet

if TYPE_CHECKING:
    from aspen.client import responses
    from aspen.client.calls import NodeCalls
    from aspen.identity import Identity
    from aspen.pkarr.client import ResolvedKey
    from aspen.pkarr.core.explain import Field
    from aspen.pkarr.core.packet import SignedPacket

# After a failure, `aspen pkarr publish --every` tries again within this time.
_PKARR_COMMAND_RETRY_MS: Final = 30_000
# libtorrent nodes reject a packet with a larger DNS message, because they count its length prefix too.
_DHT_LIBTORRENT_MESSAGE_BYTES: Final = 996

SignPacket = Callable[[int], "SignedPacket"]
"""Signs a packet. The argument is the timestamp of the stored packet, in microseconds. The new packet is
dated now, or just after the stored packet if that is later."""
_NO_STORED_TIMESTAMP: Final = 0


class RemoteOptions(Options):
    """The options that select pkarr relays or the DHT instead of a node."""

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
            list[str] | None, option("HOST:PORT", "Bootstrap node for --dht. Repeatable.")
        ] = None,
    ) -> None:
        self._relays = relay or []
        self.uses_dht = dht
        self._bootstrap = bootstrap
        self.is_selected = bool(relay or dht)

    async def open(self, stack: AsyncExitStack) -> list[Any]:
        """Open a client for each selected relay and the DHT. Closing `stack` closes them."""
        from aspen.pkarr.client import DhtSource, PkarrRelayClient
        from aspen.pkarr.dht import DhtClient, parse_bootstrap

        clients: list[Any] = [await stack.enter_async_context(PkarrRelayClient(url)) for url in self._relays]
        if self.uses_dht:
            from aspen.base.telemetry.embedded_log import divert_log
            from aspen.config import LogFormat, LogLevel

            divert_log(LogFormat.CONSOLE, LogLevel.WARNING)  # By default, all entries go to standard output.
            client = DhtClient(parse_bootstrap(self._bootstrap))
            await client.start()
            stack.push_async_callback(client.close)
            clients.append(DhtSource(client))
        return clients


def prepare_signer(
    output: Output, key_file: Path, record_texts: list[str], ttl: int = 0, file: Path | None = None
) -> tuple[SignPacket, list[ParsedRecord]]:
    """Parse the records, or those in `file`. Return a function that signs them, and the parsed records.

    If there are records and the key file does not exist, a new key is created.
    """
    from aspen.identity import Identity

    is_new = bool(record_texts or file) and not key_file.exists()
    identity = Identity.generate() if is_new else Identity.load(key_file)
    if file is None:
        _, records = parse_new_records(record_texts, identity.z32, output.note)
    else:
        records = _read_records(file, identity, ttl)
    sign = _signer(identity, records, ttl)
    if is_new:  # Save the key only after the records have been validated.
        identity.save(key_file)
        output.note(f"created a new key: {key_file} (keep it secret)")
    return sign, records


def _read_records(file: Path, identity: Identity, ttl: int) -> list[ParsedRecord]:
    from aspen.cli.pkarr_file import parse_record_file

    data = _read_file(file, PKARR_RECORD_FILE_BYTES + 1)
    try:
        return parse_record_file(data, identity.z32, ttl)
    except errors.InputError as error:
        raise errors.InputError(f"{'standard input' if str(file) == '-' else file}: {error}") from None


def _signer(identity: Identity, records: list[ParsedRecord], ttl: int) -> SignPacket:
    from aspen.pkarr.core.packet import SignedPacket
    from aspen.pkarr.core.records import build_message

    texts = []
    for record in records:
        record_ttl = ttl if record.ttl is None else record.ttl
        texts.append(f"{record.owner} {record_ttl} {record.type} {record.data}")
    message = build_message(identity.endpoint_id, texts)

    def sign(after_us: int) -> SignedPacket:
        return SignedPacket.sign(identity, message, max(time.time_ns() // 1_000, after_us + 1))

    return sign


async def publish_to_node(client: NodeCalls, sign: SignPacket) -> SignedPacket:
    """Publish to a node, and return the packet that it accepted. Raises `ClientError`."""
    packet = sign(_NO_STORED_TIMESTAMP)
    try:
        await client.pkarr_put(packet.z32, packet.payload)
    except errors.ClientOlder as conflict:  # The node has a newer packet.
        packet = sign(conflict.stored_timestamp_us)
        try:
            await client.pkarr_put(packet.z32, packet.payload)
        except errors.ClientError as error:
            if error.code != "timestamp":
                raise
            wait_s = packet.timestamp_us // 1_000_000 - int(time.time()) + 1
            reason = f"the stored packet is dated {wait_s} seconds in the future: try again after that time"
            raise errors.ClientError(error.status, error.code, reason) from None
    return packet


def _send_to_remotes(remotes: RemoteOptions, sign: SignPacket) -> tuple[SignedPacket, dict[str, str]]:
    """Return the packet that was sent, and each remote's error message (empty on success)."""
    import asyncio

    async def run() -> tuple[SignedPacket, dict[str, str]]:
        async with AsyncExitStack() as stack:
            clients = await remotes.open(stack)
            packet = sign(_NO_STORED_TIMESTAMP)
            newest_us, problems = await _publish(clients, packet)
            if newest_us:
                packet = sign(newest_us)
                _, problems = await _publish(clients, packet)
            return packet, problems

    return asyncio.run(run())


def publish_to_remotes(remotes: RemoteOptions, sign: SignPacket, output: Output) -> None:
    """Publish to all selected relays and the DHT, and print the results. Exits 1 if any of them fails."""
    packet, problems = _send_to_remotes(remotes, sign)
    results = [{"name": name, "published": not reason, "reason": reason} for name, reason in problems.items()]
    lines = [packet.z32, *(f"{name}: {reason or 'published'}" for name, reason in problems.items())]
    output.show({**_packet_json(packet), "places": results}, "\n".join(lines))
    if remotes.uses_dht and len(packet.message) > _DHT_LIBTORRENT_MESSAGE_BYTES:
        warn(
            f"the records take {len(packet.message)} bytes, and DHT nodes that run libtorrent store at most "
            f"{_DHT_LIBTORRENT_MESSAGE_BYTES}"
        )
    if any(problems.values()):
        raise SystemExit(Exit.FAILED)


async def _publish(remotes: Sequence[Any], packet: SignedPacket) -> tuple[int, dict[str, str]]:
    """Publish to all clients concurrently.

    Returns the timestamp of the newest packet that supersedes ours (0 if there is none), and each client's
    error message (empty on success).
    """
    import asyncio

    async def publish(remote: Any) -> tuple[int, str]:
        try:
            newer = await remote.publish(packet)
        except errors.NetworkError as error:
            return 0, str(error)
        if newer is None:
            return 0, ""
        return newer.timestamp_us, f"a newer packet is stored there ({newer.timestamp_us})"

    results = await asyncio.gather(*map(publish, remotes))
    problems = {remote.name: problem for remote, (_, problem) in zip(remotes, results, strict=True)}
    return max(timestamp_us for timestamp_us, _ in results), problems


def _keep_publishing(
    remotes: RemoteOptions, nodes: Nodes, sign: SignPacket, reload: Callable[[], SignPacket], every_s: float
) -> NoReturn:
    """Republish until the process is stopped. Failures are reported, and don't end the command."""
    sys.stdout.flush()
    delay_s = every_s
    while True:
        time.sleep(delay_s)
        try:
            sign = reload()
        except errors.InputError as error:
            warn(f"{error}; keeping the previous records")
        if problems := _republish(remotes, nodes, sign):
            delay_s = min(every_s, _PKARR_COMMAND_RETRY_MS / 1_000)
            warn(f"{problems}; trying again in {delay_s:g} s")
        else:
            delay_s = every_s
            nodes.note(time.strftime("republished at %Y-%m-%d %H:%M:%S UTC", time.gmtime()))


def _republish(remotes: RemoteOptions, nodes: Nodes, sign: SignPacket) -> str:
    """Publish once, and return a description of what has failed, if anything."""
    problems: dict[str, str] = {}
    try:
        if remotes.is_selected:
            _, problems = _send_to_remotes(remotes, sign)
        else:
            nodes.call(lambda client: publish_to_node(client, sign), repeatable=True)
    except (errors.ClientError, errors.NetworkError) as error:
        is_denied = isinstance(error, errors.ClientError) and error.code == "denied"
        return f"the relay refuses to publish: {error}" if is_denied else str(error)
    return "; ".join(f"{name}: {reason}" for name, reason in problems.items() if reason)


_KEY_FILE_BYTES = 64
"""The size of a key file, which has 64 hexadecimal digits. A longer file is taken to be a packet."""
_MAX_READ_BYTES = 65_536
"""The most that `show` reads from a file. This is larger than any packet."""


def _read_file(file: Path, max_bytes: int = _MAX_READ_BYTES) -> bytes:
    if str(file) == "-":
        return sys.stdin.buffer.read(max_bytes)
    try:
        with file.open("rb") as source:
            return source.read(max_bytes)
    except OSError as error:
        raise errors.InputError(f"can't read {file}: {error.strerror or error}") from None


def _is_key_file(data: bytes) -> bool:
    with suppress(NotText):
        data = decode_text(data).encode()
    return len(data.strip()) <= _KEY_FILE_BYTES


def _print_fields(fields: list[Field]) -> None:
    for field in fields:
        prefix = f"{field.offset:>5} {field.size:>5}  {field.name}"
        print(f"{prefix}: {printable(_format_field(field))}")
        if field.problem:
            print(f"{'':>11}  ↑ {printable(field.problem)}")


def _format_field(field: Field) -> str:
    if field.name != "timestamp":
        return field.value
    seconds = int(field.value.split()[0]) // 1_000_000
    try:
        timestamp = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))
    except OverflowError, ValueError, OSError:
        return field.value
    return f"{field.value} ({timestamp})"


app = Group("Publish, resolve and manage signed pkarr records.")

KeyFile = Annotated[Path, option("--key FILE", "File containing the secret key as 64 hexadecimal digits.")]


@app.command()
def keygen(
    output: Output,
    file: Annotated[Path, argument("FILE", "File to create for the secret key (mode 0600).")],
) -> None:
    """Generate a key pair and print the public key. An existing file is never overwritten."""
    from aspen.identity import Identity

    identity = Identity.generate()
    try:
        identity.save(file)
    except FileExistsError:
        raise errors.AspenError(f"{file} already exists and was not overwritten") from None
    _show_key(output, identity)


@app.command()
def show(
    output: Output,
    file: Annotated[
        Path, argument("FILE", "A secret key file or a packet file. - reads a packet from standard input.")
    ],
    key: Annotated[str | None, option("KEY", "Public key used to verify the packet.")] = None,
) -> None:
    """Print the public key of a key file, or decode and validate a packet.

    A packet consists of a signature, a timestamp and a DNS message, as written by `publish --out` or returned
    by a pkarr relay. Exits 1 if the packet is invalid.
    """
    from aspen.identity import Identity, parse_endpoint_id

    data = _read_file(file)
    if key is None and str(file) != "-" and _is_key_file(data):
        _show_key(output, Identity.load(file))
        return
    from aspen.pkarr.core.explain import explain

    fields = explain(data, None if key is None else parse_endpoint_id(key))
    invalid_count = sum(bool(field.problem) for field in fields)
    entries = []
    for field in fields:
        entry = field._asdict()
        if not field.problem:
            del entry["problem"]
        entries.append(entry)
    document = {"bytes": len(data), "valid": not invalid_count, "fields": entries}
    output.show(document, lambda: _print_fields(fields))
    if invalid_count:
        output.note(f"{invalid_count} of {len(fields)} fields are invalid")
        raise SystemExit(Exit.FAILED)


@app.command()
def publish(
    remotes: RemoteOptions,
    nodes: Nodes,
    key: KeyFile,
    records: Annotated[
        list[str] | None,
        argument(
            "RECORD",
            "Records in zone file syntax, with names relative to the key: "
            "'_iroh TXT \"relay=https://…\"', '@ 60 A 192.0.2.1'.",
        ),
    ] = None,
    file: Annotated[
        Path | None,
        option("--file FILE", "Read the records from this zone file instead. - reads standard input."),
    ] = None,
    every: Annotated[
        float | None,
        option(
            "DURATION",
            "Keep running, and publish again at this interval, such as 1h. The file is read each time.",
            parser=duration(minimum=1, maximum=PKARR_RETENTION_MS / 1_000),
        ),
    ] = None,
    ttl: Annotated[
        int, option("DURATION", "Default TTL of the records, such as 300 or 5m.", parser=ttl_argument)
    ] = 30,
    out: Annotated[
        Path | None,
        option("FILE", "Write the packet to this file instead of publishing it."),
    ] = None,
) -> None:
    """Sign and publish records, replacing all previous records of the key.

    If the key file doesn't exist, it is created. With --relay or --dht, the packet is sent to every one of
    them, and the command exits 1 if any of them does not accept it. With --every, only a failure of the first
    publication ends the command.
    """
    from aspen.identity import Identity

    if bool(records) == (file is not None):
        raise errors.InputError("give the records either as RECORD arguments or with --file")
    if every is not None and out is not None:
        raise errors.InputError("--every can't be combined with --out, which publishes nothing")
    sign, parsed = prepare_signer(nodes, key, records or [], ttl, file)
    _publish_and_report(remotes, nodes, sign, parsed, out)
    if every is None:
        return
    if file is None or str(file) == "-" or not file.is_file():  # A pipe can be read only once.
        _keep_publishing(remotes, nodes, sign, lambda: sign, every)
    identity = Identity.load(key)
    _keep_publishing(
        remotes, nodes, sign, lambda: _signer(identity, _read_records(file, identity, ttl), ttl), every
    )


def _publish_and_report(
    remotes: RemoteOptions, nodes: Nodes, sign: SignPacket, parsed: list[ParsedRecord], out: Path | None
) -> None:
    if out is None and remotes.is_selected:
        publish_to_remotes(remotes, sign, nodes)
        return
    if out is None:

        async def action(client: NodeCalls) -> tuple[SignedPacket, str, responses.DnsStatus | None]:
            api_host = client.base.host or "127.0.0.1"
            return await publish_to_node(client, sign), api_host, await _dns_status(client)

        packet, host, dns_status = nodes.call(action, repeatable=True)
        dig = _dig_command(packet.z32, parsed[0], host, dns_status)
        text = f"published; query any node for it:\n  {dig}"
    else:
        from aspen.client.calls import parse_url

        packet = sign(_NO_STORED_TIMESTAMP)
        out.write_bytes(packet.payload)
        url = parse_url(nodes.listed_addrs[0])
        dig = _dig_command(packet.z32, parsed[0], url.host, dns_status=None)
        curl = f"curl -X PUT --data-binary @{out} {url}/pkarr/{packet.z32}"
        text = f"written to {out}; publish it with:\n  {curl}"
    nodes.show({**_packet_json(packet), "published": out is None, "dig": dig}, f"{packet.z32}\n{text}")


@app.command()
def delete(remotes: RemoteOptions, nodes: Nodes, key: KeyFile) -> None:
    """Delete all records of a key by publishing an empty packet.

    This needs the secret key. An operator removes the packet of any key with `aspen pkarr remove`.
    """
    sign, _ = prepare_signer(nodes, key, record_texts=[])
    if remotes.is_selected:
        publish_to_remotes(remotes, sign, nodes)
        return
    packet = nodes.call(lambda client: publish_to_node(client, sign), repeatable=True)
    nodes.show({**_packet_json(packet), "deleted": True}, f"deleted all records of {packet.z32}")


@app.command()
def resolve(
    remotes: RemoteOptions,
    nodes: Nodes,
    public_key: PublicKey,
    dns: Annotated[
        str | None,
        option(
            "SERVER",
            "Query this DNS server (host, host:port or `system`) for _iroh. DNS answers can't be verified.",
        ),
    ] = None,
    origin: Annotated[str, option("NAME", "pkarr origin for --dns.")] = "dns.iroh.link",
) -> None:
    """Look up the records of KEY, verify their signature and print them. Exits 3 if there are none.

    If several sources have a packet, the newest one is printed.
    """
    key = parse_public_key(public_key)
    if remotes.is_selected or dns is not None:
        _show_resolution(nodes, _resolve_from_remotes(remotes, key, dns, origin), key)
        return

    from aspen.pkarr.core.packet import SignedPacket

    payload = nodes.call(lambda client: client.pkarr_get(encode_key(key)))
    _show_packet(nodes, SignedPacket.parse(key, payload))


def _resolve_from_remotes(remotes: RemoteOptions, key: bytes, server: str | None, origin: str) -> ResolvedKey:
    """Resolve the key using the selected relays, the DHT and a DNS server."""
    import asyncio

    from aspen.dns.client import PlainDns, parse_server
    from aspen.pkarr.client import DnsSource, Resolver

    async def run() -> ResolvedKey:
        async with AsyncExitStack() as stack:
            sources = await remotes.open(stack)
            dns_sources = []
            if server is not None:
                # An empty list selects the system's resolvers.
                servers = [] if server == "system" else [parse_server(server)]
                dns_sources.append(DnsSource(origin, PlainDns(servers)))
            return await Resolver(sources, dns_sources).resolve(key)

    return asyncio.run(run())


app.command("list")(list_packets)
app.command("remove")(remove_packet)
app.add_group(
    "deny", key_list_commands("denied", "Denied keys can't publish, and aren't looked up in the DHT.")
)
app.add_group(
    "allow",
    key_list_commands(
        "allowed",
        "While any key is allowed, no other key can publish, or is looked up in the DHT. "
        "Changing the list turns open_publishing off.",
    ),
)


# --- output -----------------------------------------------------------------------------------


def _packet_json(packet: SignedPacket) -> dict[str, Any]:
    return {"public_key": packet.z32, "timestamp_us": packet.timestamp_us}


def _show_resolution(output: Output, resolved: ResolvedKey, key: bytes) -> None:
    if not output.as_json or resolved.packet is None:
        for failure in resolved.failures:
            print(f"aspen: {failure}", file=sys.stderr)
    if resolved.packet is not None:
        _show_packet(output, resolved.packet, resolved.source)
    elif resolved.info is not None:  # The records came from DNS, without a signed packet.
        lines = resolved.info.records()
        z32 = encode_key(key)
        document = {"public_key": z32, "verified": False, "source": resolved.source, "records": lines}
        head = f"; {z32} from {resolved.source}, not verified: DNS answers do not include the signature"
        output.show(document, "\n".join([head, *map(printable, lines)]))
    elif resolved.failures:
        reason = "no packet was found, and some sources did not respond"
        raise SourcesUnavailable(status=0, code="unreachable", reason=reason)
    else:
        raise errors.ClientNotFound(404, "not_found", "no packet was found for this key")


def _show_packet(output: Output, packet: SignedPacket, source: str = "") -> None:
    from aspen.pkarr.core.records import format_message

    lines = format_message(packet.message)
    if output.as_json:
        source_field = {"source": source} if source else {}
        print_json({**_packet_json(packet), "records": lines, "verified": True, **source_field})
        return
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(packet.timestamp_us / 1_000_000))
    source_note = f" from {source}" if source else ""
    print(f"; {packet.z32}{source_note}, signed {timestamp}, signature verified")
    for line in lines:
        print(printable(line.expandtabs(1)))  # Each tab becomes one space.


async def _dns_status(client: NodeCalls) -> responses.DnsStatus | None:
    """Return the node's DNS port and origins, or None if DNS is off or the status can't be read."""
    try:
        return (await client.status()).get("dns")
    except errors.ClientError:
        return None


def _dig_command(
    z32: str, record: ParsedRecord, api_host: str, dns_status: responses.DnsStatus | None
) -> str:
    """Return a `dig` command that queries the node for the record."""
    from aspen.cli.dns_address import choose_dns_address
    from aspen.config import DEFAULT_DNS_PORT, DEFAULT_ORIGIN

    name = z32 if record.owner == "@" else f"{record.owner}.{z32}"
    origins = dns_status.get("origins") if dns_status else None
    host, port = choose_dns_address(api_host, dns_status) if dns_status else (api_host, DEFAULT_DNS_PORT)
    origin = (origins or [DEFAULT_ORIGIN])[0].strip(".")
    full_name = f"{name}.{origin}" if origin else f"{name}."
    return f"dig @{host} -p {port} {full_name} {record.type.upper()}"


def _show_key(output: Output, identity: Identity) -> None:
    output.show({"public_key": identity.z32, "public_key_hex": identity.endpoint_id.hex()}, identity.z32)
    output.note(f"hexadecimal: {identity.endpoint_id.hex()}")
