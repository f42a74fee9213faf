"""Moves a real BIND in the layouts of cPanel and Red Hat, in a chroot, and with the wrong files."""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import dns.query
import dns.update
import pytest

from aspen.migrate import read_bind
from tests.support.cli.runner import aspen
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
from tests.support.real_node import HOST, url_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, needs("named")]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root for `named -t`")

NEIGHBOR = "127.1.0.7"
STRANGER = "127.2.0.7"
CLIENTS = (HOST, NEIGHBOR, STRANGER)
LOCALNETS = f"!{STRANGER}; localnets;"
"""Without the exception, all clients on loopback would be neighbors."""
HINTS = 'zone "." IN { type hint; file "hints"; };'
DEFAULT_ZONES = ("localhost.localdomain", "localhost", "0.0.127.in-addr.arpa", "0." * 31 + "ip6.arpa")


@pytest.fixture
def node(tmp_path):
    with empty_node(tmp_path) as node:
        yield node


@pytest.fixture
def port():
    return free_port()


def zone(name: str, options: str = "", file: str = "records") -> str:
    return f'zone "{name}" IN {{ type master; file "{file}"; {options} }};'


def view(name: str, clients: str, destinations: str, body: str) -> str:
    return (
        f"view {name} {{ match-clients {{ {clients} }}; match-destinations {{ {destinations} }}; {body} }};"
    )


def install(root: Path, port: int, options: str, body: str, *, is_chroot: bool = False) -> Path:
    """Write a server's files below `root`, which `ROOT` stands for, and return the main file."""
    main = f"""
        include "ROOT/etc/rndc.key";
        controls {{ }};
        options {{
            directory "ROOT/var/named"; pid-file "named.pid"; dump-file "data/dump";
            {loopback_options(port)} port {port};
            include "ROOT/etc/crypto.conf";
            {options}
        }};
        {body}
    """
    files = {
        "etc/named.conf": main.replace("ROOT", "" if is_chroot else str(root)),
        "etc/rndc.key": key_clause("rndc-key"),
        "etc/crypto.conf": 'disable-algorithms "." { RSAMD5; }; disable-ds-digests "." { GOST; };',
        "etc/default.zones": "".join(zone(name, "allow-update { none; };") for name in DEFAULT_ZONES),
        "var/named/hints": f". 60 NS root.test.\nroot.test. 60 A {HOST}\n",
        "var/named/records": ZONE,
        "var/named/dynamic/records": ZONE,
    }
    write_files(root, files)
    return root / "etc/named.conf"


def needing_action(report: dict) -> list[str]:
    harmless = ("unchecked", "note", "lint")
    return [finding["message"] for finding in report["findings"] if finding["consequence"] not in harmless]


# --- stock layouts ------------------------------------------------------------------------------

RESOLVER = f'recursion yes; {HINTS} include "ROOT/etc/default.zones";'
HOSTED = zone("shop.test", file="ROOT/var/named/records") + zone("blog.test")
CPANEL = (
    view("localhost_resolver", "127.0.0.0/24;", "localhost;", RESOLVER)
    + view("internal", LOCALNETS, "localnets;", f"recursion yes; {HINTS} {HOSTED}")
    + f"view external {{ recursion no; {HINTS} {HOSTED} }};"
)
INTERNAL = zone("corp.test") + zone("dhcp.test", "allow-update { key ddns; };", "dynamic/records")
RED_HAT_SAMPLE = (
    view("localhost_resolver", "localhost;", "localhost;", RESOLVER)
    + view("internal", LOCALNETS, "localnets;", RESOLVER + INTERNAL)
    + view("external", "any;", "any;", f"recursion no; {HINTS} {HOSTED}")
)
RED_HAT_DEFAULT = f'{HINTS} include "ROOT/etc/default.zones"; {HOSTED}'
PUBLIC_ZONES = ("blog.test.", "shop.test.")


@pytest.mark.parametrize("is_chroot", [False, pytest.param(True, marks=needs_root)], ids=["host", "chroot"])
@pytest.mark.parametrize(
    ("options", "body", "private_zones", "resolving_clients"),
    [
        pytest.param('recursion no; allow-transfer { "none"; };', CPANEL, (), (HOST,), id="cPanel"),
        pytest.param("", RED_HAT_SAMPLE, ("corp.test.", "dhcp.test."), (HOST, NEIGHBOR), id="Red Hat sample"),
        pytest.param("allow-query { localhost; };", RED_HAT_DEFAULT, (), (), id="Red Hat default"),
    ],
)
@pytest.mark.root
def test_stock_layout_moves_whole(
    tmp_path, node, port, options, body, private_zones, resolving_clients, is_chroot
):
    root = tmp_path / "root"
    main = install(root, port, options, key_clause("ddns") + body, is_chroot=is_chroot)
    zones = sorted((*PUBLIC_ZONES, *private_zones))
    with start_named(tmp_path, *(("/etc/named.conf", root) if is_chroot else (main,))):
        report = migrate_bind(node, *(("/etc/named.conf", "--root", root) if is_chroot else (main,)))
        in_bind = allowed_requests(port, zones, CLIENTS, ["ddns"])

    assert [each["name"] for each in report["zones"] if each["type"] == "primary"] == zones
    by_recursion = {
        Request("queries", name, client, key)
        for name in PUBLIC_ZONES
        for client in resolving_clients
        for key in (None, "ddns")
    }
    assert allowed_requests(node.dns_address[1], zones, CLIENTS, ["ddns"]) == in_bind | by_recursion
    assert [message for message in needing_action(report) if "`forward_for`" not in message] == []


def test_zone_that_nobody_may_query_is_compared_with_its_file(tmp_path, node, port):
    main = install(
        tmp_path, port, "recursion no;", zone("rpz", "allow-query { none; }; allow-transfer { none; };")
    )
    with start_named(tmp_path, main):
        (moved,) = migrate_bind(node, main, code=0)["zones"]
    assert (moved["comparison"]["method"], moved["comparison"]["matching"]) == ("files", 2)


# --- chroots ------------------------------------------------------------------------------------


@needs_root
@pytest.mark.root
def test_journal_and_keys_are_found_in_the_root_without_privileges(tmp_path, node, port):
    root = tmp_path / "root"
    body = zone("dhcp.test", 'allow-update { any; }; journal "/link/changes";', "dynamic/records")
    body += zone("signed.test", 'key-directory "/link";', "/link/signed")
    main = install(root, port, "recursion no; allow-transfer { none; };", body, is_chroot=True)
    write_files(root, {"data/unsigned": ZONE})
    (root / "link").symlink_to("/data")
    for command in (
        "dnssec-keygen -a 13 -f KSK signed.test",
        "dnssec-signzone -Sz -o signed.test -f signed unsigned",
    ):
        subprocess.run(command.split(), cwd=root / "data", check=True, capture_output=True)
    update = dns.update.UpdateMessage("dhcp.test")
    update.add("laptop", 60, "A", "192.0.2.1")
    unprivileged = [
        "setpriv",
        "--bounding-set=-all",
        "--inh-caps=-all",
        Path(sys.executable).with_name("aspen"),
    ]
    with start_named(tmp_path, "/etc/named.conf", root):
        dns.query.tcp(update, HOST, timeout=30, port=port)
        command = [*unprivileged, "migrate", "bind", main, "--root", root, "--addr", url_of(node)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)

    assert "keys moved" in result.stdout, result
    assert "laptop" in aspen("zone", "export", "dhcp.test", "--addr", url_of(node)).stdout


@needs_root
@pytest.mark.root
def test_root_of_a_process_can_be_read(tmp_path, port):
    root = tmp_path / "root"
    install(root, port, f"allow-query {{ {HOST}; }};", zone("corp.test"), is_chroot=True)
    with start_named(tmp_path, "/etc/named.conf", root) as named:
        server = asyncio.run(read_bind(Path("/etc/named.conf"), root=Path(f"/proc/{named.process.pid}/root")))
    assert server.zones[0].settings.query_acl == (f"{HOST}/32",)


# --- files that BIND hasn't loaded --------------------------------------------------------------


def assert_stops(node, main: Path, reason: str) -> None:
    result = aspen("migrate", "bind", main, "--addr", url_of(node), code=None, says=reason)
    assert result.exit_code != 0
    assert "corp.test" not in aspen("zone", "list", "--addr", url_of(node)).stdout


def edit(file: Path, old: str, new: str) -> None:
    file.write_text(file.read_text().replace(old, new))


@needs_root
@pytest.mark.root
def test_files_outside_the_chroot_are_not_used(tmp_path, node, port):
    outside = tmp_path / "host"
    root = tmp_path / "root"
    main = install(outside, port, "", zone("corp.test"))
    inside = root / outside.relative_to("/")
    shutil.copytree(outside, inside)
    (inside / "etc/crypto.conf").write_text(f"allow-query {{ {HOST}; }};")
    with start_named(tmp_path, main, root):
        assert_stops(node, main, f"--root {root}")
        assert_stops(node, inside / "etc/named.conf", f"--root {root}")
        migrate_bind(node, main, "--root", root, code=0)
    assert not Request("queries", "corp.test", STRANGER).is_allowed(node.dns_address[1])


def test_edited_configuration_must_be_reloaded(tmp_path, node, port):
    main = install(tmp_path, port, "recursion no;", zone("corp.test"))
    with start_named(tmp_path, main) as named:
        os.utime(tmp_path / "var/named/named.pid", (0, 0))
        assert_stops(node, main, "named.conf was changed after the last reload")
        named.reload()
        wait_until(lambda: named.log().count(" running\n") == 2, "BIND has reloaded")
        migrate_bind(node, main, code=0)


def test_lost_zone_file_does_not_block_the_server(tmp_path, node, port):
    body = zone("corp.test", file="dynamic/records") + zone("blog.test")
    main = install(tmp_path, port, "recursion no; allow-transfer { any; };", body)
    with start_named(tmp_path, main):
        (tmp_path / "var/named/dynamic/records").unlink()
        assert_stops(node, main, "move this one with `aspen migrate axfr`")
        migrate_bind(node, main, "--zone", "blog.test", code=0)
        aspen("migrate", "axfr", f"{HOST}:{port}", "--zone", "corp.test", "--addr", url_of(node))


@pytest.mark.parametrize(
    ("file", "old", "new", "reason"),
    [
        ("etc/named.conf", "allow-query { none; };", "", "allow us queries of closed.test."),
        ("etc/named.conf", "allow-transfer { none; };", "", "allow us transfers of closed.test."),
        ("etc/named.conf", "corp.test", "new.test", "allow us queries of new.test."),
        ("etc/named.conf", '"records"', '"other"', "other doesn't exist"),
        ("var/named/records", "admin 1", "admin 2", "with the serial 1"),
    ],
)
def test_answers_contradict_the_files(tmp_path, node, port, file, old, new, reason):
    body = zone("corp.test") + zone("closed.test", "allow-query { none; }; allow-transfer { none; };")
    main = install(tmp_path, port, "recursion no;", body)
    edit(main, '"named.pid"', "none")
    with start_named(tmp_path, main):
        edit(tmp_path / file, old, new)
        assert_stops(node, main, reason)
