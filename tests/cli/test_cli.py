"""Tests for behaviour that all commands share: output, JSON, exit codes, addresses and help.

The commands run against a fake node.
"""

import errno
import json
import os
import shlex
import socket
import stat
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from aspen.cli import main
from aspen.config import DEFAULT_ORIGIN
from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket
from tests.support.cli.runner import aspen

pytestmark = pytest.mark.thorough

KEY = Identity.from_seed(b"\3" * 32).z32
INVALID_UTF8 = "a\udcffb"
"""A command-line argument that contains the byte 255, as Python decodes it."""


@pytest.fixture(autouse=True)
def _use_fake_node(fake_node, monkeypatch):
    monkeypatch.setenv("ASPEN_ADDR", fake_node.url)


def run(line: str, code: int = 0):
    """Run a command line and check its exit code. Return stdout on success and stderr on failure."""
    completed = aspen(*shlex.split(line), code=code)
    assert not isinstance(completed.exception, Exception), completed.exception
    output = completed.stderr if code else completed.stdout
    return json.loads(output) if "--json" in line else output


# --- results ----------------------------------------------------------------------------------


def test_kv_text_and_json_output():
    assert run("kv put greeting hello") == "stored at revision 1\n"
    assert run("kv get greeting") == "hello\n"
    assert {"greeting", "hello"} <= set(run("kv scan --prefix g").split())
    assert run("kv put greeting v --json")["revision"] == 2
    got = run("kv get greeting --json")
    assert (got["key"], got["value"], got["value_base64"]) == ("greeting", "v", "dg==")
    run("kv delete greeting")
    run("kv delete greeting", 3)
    run("kv get greeting", 3)
    assert run("kv get greeting --json", 3)["error"] == "not_found"
    assert aspen("kv", "get", "greeting", "--json", code=3).stdout == ""


def test_kv_accepts_binary_values_and_escapes_control_characters():
    data = bytes(range(256))
    aspen("kv", "put", "bin", "-", stdin=data)
    run("kv get bin -o value")
    assert aspen("kv", "get", "bin", "-o", "-").stdout_bytes == Path("value").read_bytes() == data
    assert run("kv get bin --json")["value"] is None
    run("kv put k '\x1b]0;title\x07 [bold]x[/bold]'")
    assert "\x1b" not in run("kv scan")
    assert "[bold]x[/bold]" in run("kv scan k")


@pytest.mark.parametrize("key", ["a/b c?d#e&f=g%2Fh+i", "..", ".", "ключ", "\udcff\udc80"])
def test_kv_accepts_special_characters_in_keys(key, fake_node):
    run(f"kv put -- '{key}' v")
    assert list(fake_node.kv) == [os.fsencode(key)]
    assert run(f"kv get -- '{key}'") == "v\n"
    run(f"kv scan --prefix '{key}'")


def test_scan_pagination(fake_node):
    fake_node.kv.update(dict.fromkeys([b"a1", b"a2", b"b", b"c", b"d"], b""))
    fake_node.page_size = 2
    for words, keys, more in (
        ("scan", "a1 a2 b c d", False),
        ("scan --limit 2", "a1 a2", True),
        ("scan --all", "a1 a2 b c d", False),
        ("scan --after c", "d", False),
        *((words, "a1 a2", False) for words in ("scan a", "scan --prefix a", "ls a")),
    ):
        result = run(f"kv {words} --json")
        assert ([entry["key"] for entry in result["entries"]], result["more"]) == (keys.split(), more), words
    aspen("kv", "scan", "--limit", "2", says="There are more")


def test_cluster_status():
    text = run("cluster status")
    aspen("cluster", "status", says="leader is node 1")
    assert "voter, leader" in text
    rows = {row[0]: row[1:] for line in text.splitlines() if len(row := line.split()) > 4}
    assert rows["2"] == ["voter", "y" * 52, "192.0.2.2:7300", "up", "db-2", "0.2"]  # new columns go last
    result = run("cluster status --json")
    assert {"node_id", "leader_id", "term", "commit_index", "applied_index", "members"} <= result.keys()


def test_publish_and_resolve(fake_node):
    record = '_iroh TXT "relay=https://relay.example./"'
    published = aspen("pkarr", "publish", "--key", "alice.key", record, says="alice.key")
    alice = Identity.load(Path("alice.key"))
    assert stat.S_IMODE(os.stat("alice.key").st_mode) == 0o600
    assert f"dig @127.0.0.1 -p 5353 _iroh.{alice.z32}.example.test TXT" in published.stdout
    SignedPacket.parse(alice.endpoint_id, fake_node.packets[alice.z32])
    assert run(f"pkarr publish --key alice.key '{record}' --json")["public_key"] == alice.z32
    shown = run(f"pkarr resolve {alice.z32}")
    assert "relay=https://relay.example./" in shown
    assert "verified" in shown
    assert "\\t" not in shown
    assert len(run(f"pkarr resolve {alice.z32} --json")["records"]) == 1
    assert run("pkarr show alice.key") == f"{alice.z32}\n"
    run("pkarr resolve short", 2)
    run(f"pkarr resolve {KEY}", 3)
    fake_node.packets[KEY] = bytes(100)  # a forgery
    assert aspen("pkarr", "resolve", KEY, code=None).exit_code != 0


def test_keys_and_packets_in_files():
    run("pkarr publish --key k.key 'this is no record'", 2)
    run("pkarr show k.key", 2)  # the failed command created no key file
    public_key = run("pkarr keygen k.key --json")["public_key"]
    run("pkarr keygen k.key", 1)
    key = Identity.load(Path("k.key"))
    assert key.z32 == public_key
    assert "--data-binary @packet" in run("pkarr publish --key k.key '@ A 192.0.2.1' --out packet")
    result = run("pkarr publish --key k.key '@ 60 IN A 192.0.2.1' --out packet --json")
    assert result["dig"] == f"dig @127.0.0.1 -p 5300 {public_key}.{DEFAULT_ORIGIN} A"
    SignedPacket.parse(key.endpoint_id, Path("packet").read_bytes())


# --- nodes that fail --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("status", "body", "read_code", "write_code"),
    [
        (503, {"error": "no_leader", "reason": "no leader is known"}, 4, 4),
        (503, {"error": "overloaded", "reason": "too many writes"}, 4, 4),
        (503, {"error": "outcome_unknown", "reason": "not committed in time"}, 5, 5),
        (500, {"error": "internal", "reason": "a bug"}, 4, 5),
        (502, "<html>", 4, 5),
        (0, "", 4, 5),
        (400, {"error": "key_too_large", "reason": "too large"}, 1, 1),
        (404, {"error": "not_found", "reason": "there is no such key"}, 3, 3),
        (404, "<html>", 4, 4),  # a 404 from a server other than Aspen
        (200, "not json", 1, 1),
        (301, "", 1, 1),
    ],
)
def test_exit_code_reflects_the_outcome(status, body, read_code, write_code, fake_node):
    fake_node.problem = (status, body)
    assert run("kv get k", read_code).startswith("aspen: ")
    assert "Traceback" not in run("kv put k v", write_code)


def test_unreachable_node_fails_over_to_the_next(fake_node, closed, monkeypatch):
    monkeypatch.setenv("ASPEN_ADDR", f"http://{closed}, {fake_node.url}")
    for line in (
        *("cluster status", "cluster promote 2", "cluster remove 2", "cluster transfer-leader 2"),
        *("cluster change-membership 1 2", f"cluster add-learner 4@{KEY}@192.0.2.4:7300"),
        *("kv put a 1", "kv scan", "pkarr publish --key key '_iroh TXT relay=https://r.example./'"),
    ):
        for addresses in ("", f"--addr {closed},{fake_node.url}", f"--addr {closed} --addr {fake_node.url}"):
            run(f"{line} {addresses}")


def test_advice_for_a_stopped_node_names_its_unit_if_it_has_one(closed, tmp_path, monkeypatch):
    monkeypatch.setattr("aspen.base.systemd.UNIT_DIRECTORIES", [tmp_path])
    assert "aspen dev" in run(f"kv put k v --addr {closed}", 4)
    (tmp_path / "aspen.service").touch()
    advice = run(f"health --addr {closed}", 4)
    assert "systemctl status aspen" in advice
    assert "aspen dev" not in advice


def test_error_lists_all_unreachable_addresses(closed):
    with socket.socket() as second:
        second.bind(("127.0.0.1", 0))
        other = f"127.0.0.1:{second.getsockname()[1]}"
        reason = run(f"cluster status --json --addr http://{closed},{other}", 4)["reason"]
    assert f"http://{closed}" in reason
    assert other in reason


@pytest.mark.parametrize(
    ("status", "error", "code", "request_count"),
    [(503, "no_leader", 4, 2), (503, "outcome_unknown", 5, 1), (404, "unknown_node", 3, 1)],
)
def test_failover_happens_only_after_a_definite_failure(status, error, code, request_count, fake_node):
    fake_node.problem = (status, {"error": error, "reason": "the node's words"})
    assert "the node's words" in run(f"cluster promote 2 --addr {fake_node.url},{fake_node.url}", code)
    assert [request.method for request in fake_node.requests].count("POST") == request_count


def test_token_is_required_and_sent(fake_node, monkeypatch):
    fake_node.token = "let-me-in-please"
    assert "--token" in run("cluster status", 1)
    run(f"cluster status --token {fake_node.token}")
    monkeypatch.setenv("ASPEN_ADMIN_TOKEN", fake_node.token)
    run("cluster status")
    assert fake_node.token not in run("cluster status --help")


def test_client_token_variable_overrides_the_admin_token(fake_node, monkeypatch):
    fake_node.token = "let-me-in-please"
    monkeypatch.setenv("ASPEN_ADMIN_TOKEN", "for-another-cluster")
    assert "ASPEN_TOKEN" in run("cluster status", 1)
    monkeypatch.setenv("ASPEN_TOKEN", fake_node.token)
    run("cluster status")


# --- invalid input ------------------------------------------------------------------------------

MISTYPED = {
    "cluster backup ''": "not a file name",
    "cluster backup /": "not a file name",
    "dig x --server 127.0.0.1:99999": "127.0.0.1:99999",
    "dig x --server ''": "not a host",
    f"dig x --server {'a' * 64}.test": "not a valid host name",
    f"zone create {INVALID_UTF8} --ns ns1": "UTF-8",
    f"zone create a.test --ns {INVALID_UTF8}": "UTF-8",
    f"zone create a.test --ns ns1 --record '{INVALID_UTF8} A 192.0.2.1'": "UTF-8",
    f"zone show {INVALID_UTF8}": "UTF-8",
    f"zone key remove {INVALID_UTF8}": "UTF-8",
    f"record get {INVALID_UTF8}": "UTF-8",
    f"record set www TXT {INVALID_UTF8} --zone a.test": "UTF-8",
    f"kv get k --addr {'a' * 10_000}.test": "invalid node address",
    "kv get k --token 'a\nb'": "the token",
    f"kv get k --token {INVALID_UTF8}": "the token",
    "kv put k v --idempotency-key 'a\nb'": "Idempotency-Key",
}


@pytest.mark.parametrize("line", MISTYPED, ids=MISTYPED.values())
def test_invalid_input_gives_a_short_error(line):
    result = aspen(*shlex.split(line), code=None, says=MISTYPED[line])
    assert isinstance(result.exception, SystemExit)
    assert result.exit_code in (2, 4)
    assert result.stderr.startswith(("aspen: ", "Usage: "))


def test_usage_errors(closed):
    assert "Did you mean 'get'?" in run("kv gett", 2)
    run("kv get k --consistency sometimes", 2)
    for addr in (f"ftp://{closed}", "http://", "http://127.0.0.1:99999"):
        run(f"cluster status --addr {addr}", 2)


def test_unexpected_exception_is_reported_without_a_traceback(fake_node, monkeypatch, capsys):
    def stderr_after(failing: str, error: Exception) -> str:
        with monkeypatch.context() as patched:
            patched.setattr("sys.stdout", sys.stdout)  # the command replaces an unwritable stdout
            patched.setattr(failing, Mock(side_effect=error))
            with pytest.raises(SystemExit, match="1"):
                main.main()
        return capsys.readouterr().err

    monkeypatch.setattr("sys.argv", ["aspen", "peers"])
    fake_node.documents["/v1/peers"] = {}
    output = stderr_after("socket.getaddrinfo", ZeroDivisionError("token=abcdef"))
    assert "unexpected ZeroDivisionError" in output
    assert "Traceback" not in output
    assert "abcdef" not in output
    full = "sys.stdout.write", OSError(errno.ENOSPC, "No space left")
    assert "unless the server is not an Aspen node" in stderr_after(*full)
    sys.argv.append("--json")
    assert stderr_after(*full) == "aspen: input or output: No space left\n"
    monkeypatch.setenv("ASPEN_TRACEBACK", "1")
    with pytest.raises(ZeroDivisionError):
        stderr_after("socket.getaddrinfo", ZeroDivisionError())


# --- help, and the process --------------------------------------------------------------------


def test_every_command_has_help():
    for group, names in {
        "cluster": "status init add-learner promote remove change-membership transfer-leader snapshot check",
        "kv": "get put delete scan",
        "pkarr": "keygen show publish resolve",
        "config": "check",
    }.items():
        options = {"--json", "--addr", "--token"} if group in ("kv", "cluster") else {"--json"}
        for name in names.split():
            assert options <= set(run(f"{group} {name} --help").split()), name
    for command in ("", "kv", "node run", "dev"):
        assert "5 a write was sent" in " ".join(run(f"{command} --help").split())
    assert run("version").startswith("aspen ")


def test_aspen_node_has_all_documented_flags():
    flags = (
        "--config --node-id --data-dir --host --cluster-secret --dns-port --http-addr --admin-addr "
        "--admin-token "
        "--quic-port --peers --ticket --init --heartbeat-interval-ms --election-timeout-min-ms "
        "--election-timeout-max-ms --relay-url --enable-dns-discovery --dns-discovery-url --enable-pkarr "
        "--pkarr-relay-url --disable-mdns --disable-gossip --log-format"
    )
    command = [sys.executable, "-c", "from aspen.cli.main import node_main; node_main()", "--help"]
    shown = subprocess.check_output(command, text=True)
    assert [flag for flag in flags.split() if flag not in shown] == []


def test_short_commands_import_no_heavy_modules(fake_node):
    script = f"""
import sys
from aspen.cli.main import main
for line in ("kv put k v --json", "kv get k", "kv scan", "cluster status --token t", "kv get k --help"):
    sys.argv = ["aspen", *line.split(), "--addr", "{fake_node.url.removeprefix("http://")},{fake_node.url}"]
    try:
        main()
    except SystemExit as end:
        assert not end.code
print(sys.modules.keys() & "asyncio aiohttp pydantic rich structlog yarl aspen.config".split())
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True).splitlines()[-1] == "set()"


def test_short_commands_skip_unused_parts_of_libraries_and_collect_no_garbage(fake_node):
    script = f"""
import gc, sys
from aspen.cli.main import main
at_start = set(sys.modules)
gc.collect()
collections = set()
gc.callbacks.append(lambda *_: collections.add("collected"))
sys.argv = ["aspen", "kv", "put", "k", "v", "--addr", "{fake_node.url}"]
try:
    main()
finally:
    print(*collections, *sys.modules.keys() - at_start)
"""
    printed = set(subprocess.check_output([sys.executable, "-c", script], text=True).split())
    assert "http.client" in printed
    unused = (
        "bz2 calendar difflib importlib.metadata lzma random shellingham shutil ssl subprocess traceback "
        "aspen.cli.record aspen.operations.zones"
    )
    assert printed & {"collected", *unused.split()} == set()


@pytest.mark.parametrize(
    ("line", "mode"),
    [
        ("kv get", "all"),
        ("--json cluster status", "all"),
        ("node run --data-dir zone", "normal"),
        ("dev", "normal"),
        ("relay", "normal"),
        ("kv watch", "normal"),
        ("setup", "normal"),
    ],
)
def test_only_short_commands_import_lazily(line, mode):
    script = """
import sys
from aspen.cli.main import main
try:
    main()
finally:
    print(sys.get_lazy_imports())
"""
    command = [sys.executable, "-c", script, *line.split(), "--unknown"]  # The option keeps it from running.
    completed = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (completed.returncode, completed.stdout.strip()) == (2, mode)


@pytest.mark.parametrize("line", ["import a.test -", "export a.test", "secondary a.test --primary 127.0.0.1"])
def test_whole_zone_commands_do_not_import_aiohttp(fake_node, line):
    command = [sys.executable, "-X", "importtime", "-m", "aspen.cli.main", "zone", *line.split()]
    completed = subprocess.run(
        [*command, "--addr", fake_node.url], input=b"", capture_output=True, check=False
    )
    assert b"aspen.client.connection" in completed.stderr
    assert b"aiohttp" not in completed.stderr


@pytest.mark.parametrize("line", ["--help", "version", "config show"])
def test_broken_pipe_exits_silently(line):
    """This happens when the output is piped into `head -1`."""
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "aspen.cli.main", *line.split()]
    completed = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, check=False)
    os.close(writer)
    assert (completed.returncode, completed.stderr) == (1, b"")
