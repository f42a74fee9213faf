"""`aspen zone secure` and what goes with it: signing of zones, and their keys from and for other servers."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from aspen.cli.command import Group, argument, option
from aspen.cli.common import Nodes, print_json, print_table
from aspen.cli.failures import Exit
from aspen.cli.zone.options import Name

_NUMBERS: Final = {"ecdsap256sha256": 13, "ed25519": 15}
_DAY_S: Final = 86_400


def secure(
    nodes: Nodes,
    name: Name,
    algorithm: Annotated[
        Literal["ecdsap256sha256", "ed25519"] | None, option(help="By default ecdsap256sha256.")
    ] = None,
    single_type_signing: Annotated[
        bool | None,
        option(
            "--single-type-signing/--no-single-type-signing",
            "One key for everything (CSK, the default), or a KSK and a ZSK.",
        ),
    ] = None,
    ksk_lifetime: Annotated[
        int | None, option("DAYS", "Exchange the KSK or CSK after so long; 0: never.")
    ] = None,
    zsk_lifetime: Annotated[int | None, option("DAYS", "Exchange the ZSK after so long; 0: never.")] = None,
    parent: Annotated[
        list[str] | None, option("HOST:PORT", "Ask this server for the DS, not those that DNS names.")
    ] = None,
) -> None:
    """Sign a zone or an origin with DNSSEC, and keep it signed.

    From then on every change carries its signatures, and they are renewed by themselves. Resolvers validate
    the zone once its parent has the DS record that `aspen zone ds` prints.

    Run it again to change the options of a signed zone. It exchanges its keys if it has to.
    """
    wanted = {
        "algorithm": None if algorithm is None else _NUMBERS[algorithm],
        "single_type_signing": single_type_signing,
        "ksk_lifetime_s": None if ksk_lifetime is None else ksk_lifetime * _DAY_S,
        "zsk_lifetime_s": None if zsk_lifetime is None else zsk_lifetime * _DAY_S,
        "parents": parent or None,
    }
    policy = {field: value for field, value in wanted.items() if value is not None}
    _show(nodes, nodes.ask_zones(lambda zones: zones.secure(name, policy)))


def rollover(
    nodes: Nodes,
    name: Name,
    role: Annotated[
        Literal["ksk", "zsk", "csk"], argument("ksk|zsk|csk", "Which keys to exchange; csk: all.")
    ] = "csk",
) -> None:
    """Exchange the keys of a signed zone. `aspen zone dnssec` says what happens next."""
    _show(nodes, nodes.ask_zones(lambda zones: zones.roll_over(name, role)))


def ds_seen(nodes: Nodes, name: Name) -> None:
    """Tell that the parent zone has the DS record of `aspen zone ds`, and no old one."""
    _show(nodes, nodes.ask_zones(lambda zones: zones.ds_seen(name)))


def key_seen(nodes: Nodes, name: Name) -> None:
    """Tell that the other providers of a zone publish its new key (`aspen zone dnssec-key list`)."""
    _show(nodes, nodes.ask_zones(lambda zones: zones.key_seen(name)))


def dnssec(
    nodes: Nodes,
    name: Name,
    check_parent: Annotated[bool, option("--check-parent", "Ask the parent zone first.")] = False,
) -> None:
    """Say how the signing of a zone stands: what happens next, when, and what it waits for."""
    _show(
        nodes, nodes.ask_zones(lambda zones: zones.check_parent(name) if check_parent else zones.dnssec(name))
    )


def ds(nodes: Nodes, name: Name) -> None:
    """Print the DS record that the parent zone needs. Exits 1 if it should have none."""
    status = nodes.ask_zones(lambda zones: zones.dnssec(name))
    if nodes.as_json:
        print_json({field: status[field] for field in ("zone", "ds", "dnskey")})
    elif status["ds"]:
        print(f"{status['zone']} IN DS {status['ds']}")
        print(f"; for a registrar that wants the key: {status['zone']} IN DNSKEY {status['dnskey']}")
    nodes.note(status["next"])  # perhaps it is too early to hand it over
    if not status["ds"]:
        raise SystemExit(Exit.FAILED)


def unsecure(
    nodes: Nodes,
    name: Name,
    force: Annotated[
        bool, option("--force", "Do it now: the parent zone has no DS any more, and its TTL has passed.")
    ] = False,
) -> None:
    """Stop signing a zone, once its parent has removed the DS, and no resolver expects signatures.

    The zone asks for that by a CDS record; many registrars want to be told in their form.
    """
    _show(nodes, nodes.ask_zones(lambda zones: zones.unsecure(name, force=force)))


COMMANDS: Final[tuple[Callable[..., None], ...]] = (secure, dnssec, ds, rollover, ds_seen, key_seen, unsecure)


def _show(nodes: Nodes, status: dict[str, Any]) -> None:
    def text() -> None:
        print(status["next"])
        if status["signed"]:
            ds = [("ds", status["ds"])] if status["ds"] else []
            print_table(None, (status["zone"], ""), [*ds, *map(_key_row, status["keys"])])
        for warning in status["warnings"]:
            print(f"warning: {warning}", file=sys.stderr)

    nodes.show(status, text)


def _key_row(key: dict[str, Any]) -> tuple[str, str]:
    does = [word for word in ("published", "signs") if key[word]]
    return key["role"], ", ".join([f"{key['tag']} of algorithm {key['algorithm']}", *does])


key_app = Group("Keys that sign a zone with DNSSEC, from and for other servers.")


@key_app.command("import")
def import_keys(
    nodes: Nodes,
    name: Name,
    files: Annotated[
        list[Path], argument("FILE", "K….private, as BIND and PowerDNS write it, or PEM, as Knot keeps it.")
    ],
    zsk: Annotated[
        list[Path] | None, option("FILE", "The file of the ZSK, if there is no .key file beside it.")
    ] = None,
) -> None:
    """Import the keys of a zone: its KSK and its ZSK, or its CSK. `aspen zone secure` then signs with them.

    The DS in the parent zone stays valid.
    """
    keys = [*(_read(file, "ksk") for file in files), *(_read(file, "zsk") for file in zsk or ())]
    _show_keys(nodes, nodes.ask_zones(lambda zones: zones.import_signing_keys(name, keys)))


def _read(file: Path, role: Literal["ksk", "zsk"]) -> dict[str, Any]:
    from aspen.dns.dnssec.key_files import read_key
    from aspen.dns.dnssec.keys import Role

    pair = file.with_suffix(".private"), file.with_suffix(".key")
    is_pair = pair[0].is_file() and pair[1].is_file()
    text = pair[1].read_text("utf-8", "replace") if is_pair else ""
    private = pair[0] if is_pair else file
    key = read_key(private.read_text("utf-8", "replace"), text, Role[role.upper()])
    return {"private_key": key.secret, "algorithm": key.algorithm, "role": Role(key.role).name.lower()}


@key_app.command("list")
def list_keys(nodes: Nodes, name: Name) -> None:
    """List the keys of a zone."""
    _show_keys(nodes, nodes.ask_zones(lambda zones: zones.signing_keys(name)))


@key_app.command()
def export(
    nodes: Nodes,
    name: Name,
    to: Annotated[Path, option("FOLDER", "Where to write the files.")] = Path("."),
) -> None:
    """Write the keys of a zone into files K….private and K….key, for BIND, Knot and PowerDNS."""
    keys = nodes.ask_zones(lambda zones: zones.signing_keys(name, private=True))
    written = [_write(to, name, key) for key in keys]
    nodes.show({"files": written}, "\n".join(written) or "the zone has no keys")


def _write(folder: Path, name: str, key: dict[str, Any]) -> str:
    import base64

    from aspen.dns.dnssec.key_files import private_file
    from aspen.dns.dnssec.keys import Role, StoredKey

    secret = base64.b64decode(key["private_key"])
    stored = StoredKey(secret, key["algorithm"], Role[key["role"].upper()])
    zone = name.rstrip(".") + "."
    stem = folder / f"K{zone.replace('/', '%2F')}+{key['algorithm']:03}+{key['tag']:05}"
    public, private = stem.with_name(stem.name + ".key"), stem.with_name(stem.name + ".private")
    public.write_text(f"{zone} IN DNSKEY {key['dnskey']}\n", "utf-8")
    with open(os.open(private, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8") as file:
        os.fchmod(file.fileno(), 0o600)  # a file that was there keeps its mode otherwise
        file.write(private_file(stored))
    return str(private)


def _show_keys(nodes: Nodes, keys: list[dict[str, Any]]) -> None:
    rows = [(str(key["tag"]), str(key["algorithm"]), key["role"], key["dnskey"]) for key in keys]
    nodes.show_table({"keys": keys}, ("tag", "algorithm", "role", "dnskey"), rows)
