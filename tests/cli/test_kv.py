"""Tests `aspen kv` against a real node: commands, streams, exit codes and shell completion."""

import json
import subprocess
import sys
import threading
from functools import partial

import pytest

from aspen.base.limits import KV_BATCH_KEYS
from aspen.client import SyncClient
from aspen.client.sync import Lock, Session
from aspen.errors import ClientNotFound
from tests.support.cli.runner import Exit, aspen
from tests.support.e2e.cluster import running

pytestmark = pytest.mark.thorough


@pytest.fixture(scope="module")
def addr(tmp_path_factory):
    with running(tmp_path_factory.mktemp("kv"), 1) as cluster:
        yield cluster.nodes[0].addr


@pytest.fixture
def kv(addr, monkeypatch):
    """Return a function that runs `aspen kv` against an empty store."""
    monkeypatch.setenv("ASPEN_ADDR", addr)
    aspen("kv", "delete", "--prefix", "--all", "", "--addr", addr)
    run = partial(aspen, "kv")

    run.json = lambda *arguments: json.loads(run(*arguments, "--json").stdout)
    return run


def test_compare_and_swap_and_its_exit_code(kv):
    kv("put", "k", "1", "--if-revision", "0")
    kv("put", "k", "1", "--if-revision", "0", code=Exit.COMPARE_FAILED)
    assert "swapped" in kv("cas", "k", "1", "2").stdout
    failed = json.loads(kv("cas", "k", "1", "3", "--json", code=Exit.COMPARE_FAILED).stderr)
    assert (failed["error"], failed["current"]["value"]) == ("compare_failed", "Mg==")
    assert (
        "The current value is '2', last changed at revision"
        in kv("cas", "k", "1", "3", code=Exit.COMPARE_FAILED).stderr
    )
    assert "The key does not exist" in kv("cas", "none", "1", "3", code=Exit.COMPARE_FAILED).stderr
    assert "no lease" in kv("lease", "show", "999999", code=Exit.NOT_FOUND).stderr
    kv("cas", "k", "2", "-", stdin=b"\x00\xff")
    assert kv("get", "k", "-o", "-").stdout_bytes == b"\x00\xff"


def test_increment_with_idempotency_key(kv):
    assert kv("incr", "n").stdout == "1\n"
    assert kv("incr", "n", "--json", "--", "-5").exit_code == 0
    assert kv("incr", "n", "10", "--idempotency-key", "cli-1").stdout == "6\n"
    assert kv("incr", "n", "10", "--idempotency-key", "cli-1").stdout == "6\n"
    kv("put", "t", "text")
    assert "not a decimal" in kv("incr", "t", code=Exit.FAILED).stderr


def test_invalid_input_is_rejected(kv, tmp_path):
    kv("put", "k", "v")
    assert "--all" in kv("delete", "--prefix", "", code=Exit.USAGE).stderr
    kv("put", "k", "v", "--ttl", "inf", code=Exit.USAGE)
    kv("lease", "grant", "inf", code=Exit.USAGE)
    for transaction in (b'{"compare":3}', b'{"compare":null}'):
        assert "is not a list" in kv("txn", "-", stdin=transaction, code=Exit.USAGE).stderr
    for nothing in (b"", b"\n \n", "\r\n".encode("utf-16")):
        assert "the input has no keys" in kv("import", "-", stdin=nothing, code=Exit.USAGE).stderr
    kv("import", str(tmp_path / "missing"), code=Exit.USAGE)
    assert kv("get", "k").stdout == "v\n"


def test_failover_after_a_definite_failure(kv, addr, fake_node):
    one_dead = ("--addr", "http://127.0.0.1:1", "--addr", addr)
    assert kv("put", "k", "1", *one_dead).output.startswith("stored at revision ")
    assert kv("get", "k", "--addr", f"http://127.0.0.1:1, {addr}").output == "1\n"
    fake_node.problem = (503, {"error": "no_leader", "reason": "no leader is known"})
    both = ("--addr", f"{fake_node.url},{addr}")
    assert kv("incr", "k", *both).output == "2\n"
    assert kv("scan", "--count", *both).output == "1\n"
    lease = kv("lease", "grant", "60", *both).output.strip()
    kv("lease", "revoke", lease, *both)
    assert len(fake_node.requests) == 4
    kv("get", "k", "--addr", fake_node.url, code=Exit.UNAVAILABLE)


def test_failover_after_an_unknown_outcome(kv, addr, fake_node):
    both = ("--addr", fake_node.url, "--addr", addr)
    fake_node.problem = (0, "")  # the node closes the connection, so the outcome is unknown
    for write in (("put", "k", "1"), ("incr", "k"), ("delete", "k"), ("delete", "--prefix", "k")):
        kv(*write, "--addr", fake_node.url, code=Exit.OUTCOME_UNKNOWN)
        kv(*write, *both)
    kv("lease", "revoke", kv("lease", "grant", "60", *both).stdout.strip(), *both)
    kv("get", "k", *both, code=Exit.NOT_FOUND)  # reads are safe to retry
    assert kv("incr", "k", "--idempotency-key", "several-1", *both).output == "1\n"
    assert kv("incr", "k", "--idempotency-key", "several-1", *both).output == "1\n"
    kv("delete", "k", "--idempotency-key", "several-2", *both)
    kv("delete", "--prefix", "k", "--idempotency-key", "several-3", *both, code=Exit.USAGE)


def test_scan_options(kv, monkeypatch):
    for name in ("a", "b", "c", "d"):
        kv("put", name, name.upper())
    shown = kv.json("scan", "--start", "b", "--end", "d")
    assert [(entry["key"], entry["value"]) for entry in shown["entries"]] == [("b", "B"), ("c", "C")]
    assert kv("scan", "--count").stdout == "4\n"
    for bounds, count in (("--start a", 1), ("--end d", 1), ("--end b", 0), ("--start d", 0)):
        assert kv("scan", "b", *bounds.split(), "--count").stdout == f"{count}\n"
    every = kv.json("scan", "--all", "--limit", "1", "--desc", "--keys-only")
    assert [entry["key"] for entry in every["entries"]] == ["d", "c", "b", "a"]
    kv("delete", "a")
    assert kv("get", "a", "--revision", str(every["revision"])).stdout == "A\n"
    monkeypatch.setattr("aspen.base.limits.TABLE_BATCH_ROWS", 2)  # long tables are printed in slices
    rows = [line.split() for line in kv("scan", "--all", "--limit", "1").stdout.splitlines()]
    assert [row[0] for row in rows if len(row) == 3] == ["key", "b", "c", "d"]
    assert "deleted 3 keys" in kv("delete", "--prefix", "--all", "").stdout


def test_transactions_come_from_files_and_standard_input(kv, tmp_path):
    put = {"op": "put", "key": "a", "value_base64": "AP8="}
    get = {"op": "get", "key": "a"}
    txn = json.dumps({"compare": [{"key": "a", "exists": False}], "success": [put], "failure": [get]})
    (tmp_path / "txn.json").write_text(txn)
    assert "succeeded" in kv("txn", str(tmp_path / "txn.json")).stdout
    shown = json.loads(kv("txn", "-", "--json", stdin=txn.encode(), code=Exit.COMPARE_FAILED).stdout)
    assert (shown["succeeded"], shown["results"][0]["entry"]["value_base64"]) == (False, "AP8=")
    for bad in (b"no json", b"[]", b'{"then": []}', b'{"success": [{"op": "put"}]}', b'{"success": [1]}'):
        kv("txn", stdin=bad, code=Exit.USAGE)
    kv("txn", stdin=b'{"success": [{"op": "put", "key": "a"}]}', code=Exit.FAILED)
    kv("txn", stdin=b'{"success": [{"op": "gte", "key": "a"}]}', code=Exit.FAILED, says="Check the spelling")


def test_export_and_import_keep_every_byte(kv, tmp_path):
    lines = [json.dumps({"key": f"k{n}", "value": f"v{n}"}) for n in range(250)]
    lines += [json.dumps({"key_base64": "AP8=", "value_base64": "/wA="}), ""]
    assert kv("import", "-", stdin="\n".join(lines).encode()).stdout == "imported 251 keys\n"
    file = tmp_path / "all.jsonl"
    assert kv.json("export", str(file)) == {"exported": 251}
    kv("delete", "--prefix", "--all", "")
    kv("import", str(file))
    assert kv("export").stdout == file.read_text()
    kv("put", "grüße", "-", stdin=b"\x00\xff")
    assert [json.loads(line) for line in kv("export").stdout.splitlines()[1:3]] == [
        {"key": "grüße", "key_base64": "Z3LDvMOfZQ==", "value": None, "value_base64": "AP8="},
        {"key": "k0", "key_base64": "azA=", "value": "v0", "value_base64": "djA="},
    ]


def test_import_accepts_old_exports_and_get_output(kv):
    line = {"key": "a", "key_base64": "YQ==", "value": "1", "value_base64": "MQ=="}
    octets = {"key": "b", "key_base64": "Yg==", "value": None, "value_base64": "/w=="}
    kv("import", "-", stdin=f"\ufeff{json.dumps(line)}\r\n{json.dumps(octets)}\r\n".encode())
    assert kv("get", "a").stdout == "1\n"
    assert kv("get", "b", "-o", "-").stdout_bytes == b"\xff"
    kv("import", "-", stdin=kv("get", "a", "--json").stdout_bytes)
    assert kv("get", "a").stdout == "1\n"


def test_export_and_import_keep_the_remaining_ttl(kv):
    kv("put", "for-ever", "1")
    kv("put", "session", "2", "--ttl", "1000")
    exported = kv("export").stdout
    forever, session = map(json.loads, exported.splitlines())
    assert "ttl" not in forever
    assert 900 < session["ttl"] <= 1_000
    kv("delete", "--prefix", "--all", "")
    assert kv("import", "-", stdin=exported.encode()).stdout == "imported 2 keys\n"
    assert kv.json("get", "for-ever")["lease"] == 0
    lease = kv.json("get", "session")["lease"]
    assert kv.json("lease", "show", str(lease))["ttl_ms"] == session["ttl"] * 1_000


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16-le", "utf-16-be"])
def test_files_are_read_as_editors_save_them(kv, encoding):
    mark = "\ufeff" if "16" in encoding else ""
    # In UTF-16, this character contains the byte of a line feed.
    lines = '{"key": "room", "value": "Büro"}\r\n{"key": "b", "value": "\u010a\u2028"}\r\n'
    assert kv("import", "-", stdin=(mark + lines).encode(encoding)).stdout == "imported 2 keys\n"
    assert (kv.json("get", "room")["value"], kv.json("get", "b")["value"]) == ("Büro", "\u010a\u2028")
    kv("txn", "-", stdin=(mark + '{"success": [{"op": "put", "key": "t", "value": "ü"}]}').encode(encoding))
    assert kv.json("get", "t")["value"] == "ü"


def test_invalid_import_line_is_reported_by_number(kv):
    for line, says in (
        ({"key": "a"}, ""),
        ({"key": "", "value": "1"}, "the key is empty"),
        ({"key": "app/" + "ä" * 300, "value": "1"}, f"the key 'app/{'ä' * 55}…' is 604 bytes; at most 500"),
        ({"key": "a", "value": "x" * 1_048_577}, "the value of 'a' is 1048577 bytes"),
        ({"key": "a", "value": None}, "is not text"),
        ({"key": "a", "value": {"a": 1}}, "is not text"),
        ({"key": 5, "value": "v"}, "is not text"),
        ({"key": "a", "value": "new", "value_base64": "b2xk"}, "value and value_base64 differ"),
        ({"key": "a", "key_base64": "Yg==", "value": "1"}, "key and key_base64 differ"),
        ({"key": "a", "value": "1", "tll": 60}, "unknown field 'tll'"),
        ({"key": "a", "value": "YQ==", "flags": 0}, "unknown field 'flags'"),
        ({"key": "YQ==", "value": "YQ==", "mod_revision": 3}, "unknown field 'mod_revision'"),
        ({"key": "a", "value_base64": "%"}, "value_base64 is not base64"),
        ({"key": "a", "value": "\ud800"}, "value is not text"),
        ({"key": "a", "value": "1", "ttl": 0.5}, "ttl must be 1 to"),
        ({"key": "a", "value": "1", "ttl": True}, "ttl must be 1 to"),
        ({"key": "a", "value": "1", "ttl": "60"}, "ttl must be 1 to"),
        ({"key": "a", "key_base64": "YQ==", "value": "1", "lease": 7}, "replace lease with ttl"),
        ("a=1", "one key per line"),
    ):
        refused = kv("import", "-", stdin=b"\n" + json.dumps(line).encode(), code=Exit.USAGE).stderr
        assert (refused.startswith("aspen: line 2: "), says in refused) == (True, True), refused
    assert kv("scan", "--count").stdout == "0\n"


CONSUL_EXPORT = [
    {"key": "app/", "flags": 0, "value": ""},
    {"key": "app/größe", "flags": 42, "value": "AP8="},
]
CONSUL_RESPONSE = [
    {"LockIndex": 0, "Key": "app/", "Flags": 0, "Value": None, "CreateIndex": 7, "ModifyIndex": 7},
    {"LockIndex": 0, "Key": "app/größe", "Flags": 0, "Value": "AP8="},
    {"LockIndex": 1, "Key": "leader", "Flags": 0, "Value": "MQ==", "Session": "adf4238a"},
]
ETCD_EXPORT = {
    "header": {"revision": 4},
    "kvs": [
        {"key": "YXBwLw==", "create_revision": 2, "mod_revision": 2, "version": 1},
        {"key": "YXBwL2dyw7bDn2U=", "value": "AP8="},
        {"key": "bGVhZGVy", "value": "MQ==", "lease": 7587892},
    ],
    "count": 3,
}


@pytest.mark.parametrize(
    ("export", "warning"),
    [
        (CONSUL_EXPORT, "no flags, so it drops those of 1 key: 'app/größe'"),
        (CONSUL_RESPONSE, "skipping 1 key that a Consul session owns: 'leader'"),
        (ETCD_EXPORT, "skipping 1 key that an etcd lease owns: 'leader'"),
    ],
)
def test_exports_of_consul_and_etcd_are_imported(kv, export, warning):
    pretty = json.dumps(export, indent="\t", sort_keys=True, ensure_ascii=False).replace("\n", "\r\n")
    for saved in (json.dumps(export).encode(), pretty.encode("utf-8-sig"), pretty.encode("utf-16")):
        assert kv("import", "-", stdin=saved, says=warning).stdout == "imported 2 keys\n"
        stored = [
            (line["key"], line["value_base64"]) for line in map(json.loads, kv("export").stdout.splitlines())
        ]
        assert stored == [("app/", ""), ("app/größe", "AP8=")]
        kv("delete", "--prefix", "app/")


def test_nothing_is_imported_from_invalid_input(kv):
    many = "".join(f'{{"key": "k{number}", "value": ""}}\n' for number in range(2 * KV_BATCH_KEYS))
    for export, says in (
        (many + "{", f"line {2 * KV_BATCH_KEYS + 1}: not JSON"),
        (json.dumps(CONSUL_EXPORT, indent=1)[:-5], "line 10: not JSON"),
        ([], "no keys"),
        ({"header": {}}, "no keys"),
        (CONSUL_RESPONSE[2:], "no keys"),
        (ETCD_EXPORT | {"more": True}, "incomplete"),
        ({"header": {}, "kvs": [{"key": "YQ=="}, {"key": "Yg=="}]}, "--keys-only"),
        ({"header": {}, "kvs": [{"key": "a"}]}, "entry 1: key is not base64"),
        ([*CONSUL_EXPORT, {"key": "b", "flags": 0, "value": "%"}], "entry 3: the value of 'b' is not base64"),
        ([*CONSUL_EXPORT, {"key": "k" * 501, "value": ""}], "entry 3: the key 'kkk"),
        ([*CONSUL_EXPORT, CONSUL_EXPORT[0] | {"namespace": "qa"}], "entries 1 and 3 have the same key"),
        ([{"key": "debug"}], "entry 1: 'debug' has no value"),
        ([{"key": "debug", "value": "true"}], "entry 1: the value of 'debug' is not text in base64"),
        (["app/"], "entry 1: not an object"),
    ):
        text = export if isinstance(export, str) else json.dumps(export)
        assert says in kv("import", "-", stdin=text.encode(), code=Exit.USAGE).stderr
    assert kv("scan", "--count").stdout == "0\n"


def test_watch_streams_changes(kv):
    first = kv.json("put", "w/a", "1")["revision"]
    kv("put", "other", "x")
    kv("delete", "w/a")
    plain = kv("watch", "--prefix", "w/", "--from", str(first), "--count", "2").stdout.splitlines()
    assert plain == [f"{first}  put  'w/a'  '1'", f"{first + 2}  delete  'w/a'"]
    shown = kv("watch", "--key", "w/a", "--from", str(first), "--count", "2", "--json").stdout.splitlines()
    assert [json.loads(line)["type"] for line in shown] == ["put", "delete"]


def test_watch_prints_each_change_of_several_prefixes_once(kv):
    first = kv.json("put", "a/b/1", "1")["revision"]
    for key in ("other", "a/2", "c/3"):
        kv("put", key, "1")
    prefixes = ("--prefix", "a/b/", "--prefix", "c/", "--prefix", "a/")
    lines = kv("watch", *prefixes, "--from", first, "--count", 3, "--json").stdout.splitlines()
    assert sorted(json.loads(line)["key"] for line in lines) == ["a/2", "a/b/1", "c/3"]
    service = kv.json("watch", *prefixes, "--service", "web", "--count", 1)
    assert (service["type"], service["service"], service["instances"]) == ("service", "web", [])


@pytest.mark.parametrize("words", ["--prefix p/", "p/ --prefix", "p/ --prefix --json", "--prefix --json p/"])
def test_prefix_is_a_flag_or_takes_a_value(kv, words):
    first = kv.json("put", "p/a", "1")["revision"]
    assert "p/a" in kv("watch", "--count", "1", "--rev", first, *words.split()).stdout
    assert "p/a" in kv("scan", *words.split()).stdout


@pytest.mark.parametrize("words", ["web db", "web echo changed"])
def test_service_watch_takes_one_service_before_the_dashes(words):
    aspen("service", "watch", *words.split(), code=Exit.USAGE, says="-- before a command")


def test_watch_accepts_a_key_after_dashes(kv):
    kv("put", "--", "-k", "1")
    assert "'-k'" in kv("watch", "--initial", "--count", "1", "--", "-k").stdout


def test_aliases_of_other_tools_work(kv):
    for delete in ("del", "rm"):
        revision = kv.json("set", "k", "v")["revision"]
        assert kv("list", "--keys-only").stdout == "k\n"
        kv(delete, "k")
        assert kv("get", "k", "--print-value-only", "--rev", revision).stdout == "v\n"
    lease = kv("lease", "grant", "1m").stdout.strip()
    kv("lease", "keep-alive", "--once", lease)
    assert "TTL 60 s" in kv("lease", "timetolive", lease).stdout
    kv("lease", "revoke", lease)


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("get --prefix app/", "aspen kv scan PREFIX"),
        ("get -recurse app/", "aspen kv scan PREFIX"),
        ("get -keys app/", "--keys-only"),
        ("get a z", "scan --start KEY --end KEY"),
        ("get k -w json", "--json"),
        ("put k", "aspen kv put KEY -"),
        ("put -cas -modify-index=3 k v", "--if-revision"),
        ("put -acquire -session=1 k", "aspen kv lock"),
        ("del -recurse app/", "Use --prefix"),
        ("del a z", "--prefix PREFIX"),
        ("list -recurse", "always lists all keys"),
        ("export app/", "export --prefix"),
        ("import @keys.json", "without @"),
        ("elect name", "aspen kv lock"),
        ("watch k reload", "KEY -- COMMAND"),
        ("watch -- echo changed", "--prefix ''"),
        ("watch -type=key -key=k", "aspen kv watch KEY"),
        ("watch k --prefix app/", "either KEY or --prefix"),
        ("watch --service web ./reload", "Put -- before a command"),
        ("watch --service web --from 1", "can't be used with --from"),
        ("watch k --keep-going", "need a command"),
        ("watch k --initial --from 1", "can't be used with --from"),
        ("lock -- true", "Missing NAME"),
        ("lock name --", "Missing COMMAND"),
        ("lock -n 0 name true", "--limit"),
        ("lock -n 10000 name true", "--limit"),
        (f"lock -n 2 {'n' * 478} true", "1 to 477 bytes"),
        ("semaphore name", "lock -n 3"),
        ("watch k --debounce 1s", "need a command"),
    ],
)
def test_other_spellings_get_a_hint(kv, words, hint):
    kv(*words.split(), code=Exit.USAGE, says=hint)


def test_missing_program_is_reported_before_waiting(kv, closed):
    kv("lock", "name", "--addr", closed, "--", "make && make install", code=127, says="sh -c")
    kv("watch", "key", "--addr", closed, "--", __file__, code=126, says="not an executable")


def test_forms_of_other_tools_neither_overwrite_a_value_nor_leave_it_in_a_file(kv, tmp_path):
    kv("put", "app/password", "secret")
    (tmp_path / "new.txt").write_text("new")
    kv("put", "app/password", "@new.txt", code=Exit.USAGE, says="KEY - < FILE")
    kv("cas", "app/password", "secret", "@new.txt", code=Exit.USAGE, says="KEY - < FILE")
    kv("get", "app/password", "-o", "json", code=Exit.USAGE, says="use --json")
    kv("export", "app", code=Exit.USAGE, says="export --prefix")
    assert not (tmp_path / "json").exists()
    assert not (tmp_path / "app").exists()
    kv("get", "app/password", "-o", "./json")
    assert (tmp_path / "json").read_text() == "secret"


def test_value_may_start_with_an_at_sign(kv):
    assert kv("put", "schedule", "@daily").stderr == ""
    assert kv("get", "schedule").stdout == "@daily\n"


def test_piped_watch_has_the_whole_value(kv):
    revision = kv.json("put", "k", "x" * 500)["revision"]
    assert "x" * 500 in kv("watch", "k", "--from", str(revision), "--count", "1").stdout


def test_piped_txn_has_the_whole_value(kv, tmp_path):
    kv("put", "k", "x" * 500)
    file = tmp_path / "txn"
    file.write_text(json.dumps({"success": [{"op": "get", "key": "k"}]}))
    assert "x" * 500 in kv("txn", str(file)).stdout


def test_get_ends_with_one_newline(kv):
    kv("put", "k", "line\n")
    assert kv("get", "k").stdout == "line\n"


def test_piped_scan_has_only_complete_data(kv):
    revision = kv.json("put", "a", "x" * 500)["revision"]
    kv("put", "b\nc", "")
    assert kv("scan", "--keys-only").stdout == "a\nb\\nc\n"
    first_page = kv("scan", "--limit", "1", says="There are more keys")
    assert first_page.stdout == f"key\tvalue\trevision\na\t{'x' * 500}\t{revision}\n"


def test_prefix_delete_rejects_a_precondition(kv):
    kv("put", "a", "1")
    kv("delete", "a", "--prefix", "--if-revision", "999", code=Exit.USAGE)
    kv("get", "a")


def test_lease_and_txn_output_escapes_control_characters(kv, tmp_path):
    lease = kv("lease", "grant", "30").stdout.strip()
    kv("put", "a\a", "b\a", "--lease", lease)
    assert "a\\x07" in kv("lease", "show", lease).stdout
    (file := tmp_path / "txn").write_text(json.dumps({"success": [{"op": "get", "key": "a\a"}]}))
    assert "get: b\\x07" in kv("txn", str(file)).stdout
    kv("lease", "revoke", lease)


def test_lease_lifecycle(kv):
    lease = kv("lease", "grant", "30").stdout.strip()
    kv("put", "held", "", "--lease", lease)
    assert "1 keys" in kv("lease", "show", lease).stdout
    assert [one["keys"] for one in kv.json("lease", "list")["leases"]] == [1]
    assert lease in kv("lease", "list").stdout
    assert kv("lease", "keep-alive", lease).stdout == "renewed for 30 s\n"
    assert "1 keys deleted" in kv("lease", "revoke", lease).stdout
    kv("get", "held", code=Exit.NOT_FOUND)
    gone = kv("lease", "show", lease, "--json", code=Exit.NOT_FOUND)
    assert json.loads(gone.stderr)["error"] == "lease_not_found"
    kv("put", "held", "", "--lease", lease, code=Exit.NOT_FOUND)
    kv("put", "short", "", "--ttl", "60")
    assert kv.json("lease", "list")["leases"][0]["ttl_ms"] == 60_000


def test_shells_complete_commands():
    def run(*command: str, **more: str) -> str:
        environment = {"PATH": "/usr/bin:/bin", "PYTHONPATH": ":".join(sys.path), **more}
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60).stdout

    script = "import sys; sys.argv[0] = 'aspen'; from aspen.cli.main import main; main()"
    typed = {"_ASPEN_COMPLETE": "complete_bash", "COMP_WORDS": "aspen kv le", "COMP_CWORD": "2"}
    assert run(sys.executable, "-c", script, **typed).split() == ["lease"]
    show = f"{sys.executable} -m aspen.cli.main --show-completion bash; exit $?"
    # The shell is detected from the parent processes.
    assert "_ASPEN_COMPLETE" in run("bash", "-c", show, SHELL="/bin/bash")


def test_sync_client(addr):
    with SyncClient([addr], monotonic=True) as client:
        first = client.put(b"sync/k", b"1").revision
        assert client.get(b"sync/k", "stale").value == b"1"
        assert client.increment(b"sync/n", 2) == 2
        assert len(client.scan(b"sync/").entries) == 2
        changes = client.watch(b"sync/", start=first)
        assert [next(changes).changes[0].key for _ in range(2)] == [b"sync/k", b"sync/n"]
        changes.close()
        client.delete(b"sync/k")
        with pytest.raises(ClientNotFound):
            client.kv_get(b"sync/k")
        with Session(client, ttl_ms=10_000) as session, Lock(session, b"sync/lock") as token:
            holder = Lock(session, b"sync/lock").holder()
            assert (holder.create_revision, holder.lease, session.valid) == (token, session.lease, True)
        assert not session.valid
        changes = client.kv_watch(b"sync/")
        assert next(changes).changes == ()
        ending = threading.Thread(target=lambda: [*changes])
        ending.start()
    ending.join(10)
    assert not ending.is_alive(), "closing the client ends its watches"


def test_sync_client_handles_fork_and_exit_without_close(addr):
    script = f"""
import os, warnings
from aspen.client.sync import SyncClient

warnings.filterwarnings("ignore", ".*multi-threaded.*fork")  # Python warns of any thread.
client = SyncClient("{addr}")
client.put(b"sync/k", b"1")
if not os.fork():
    os._exit(7 if client.get(b"sync/k").value == b"1" else 1)
print(os.waitstatus_to_exitcode(os.wait()[1]), client.get(b"sync/k").value)
"""
    done = subprocess.run([sys.executable, "-W", "error", "-c", script], capture_output=True, timeout=60)
    assert (done.stdout, done.stderr) == (b"7 b'1'\n", b"")


def test_scan_lists_every_key_by_default(kv, tmp_path):
    file = tmp_path / "keys"
    file.write_text("".join(f'{{"key": "many/{number}", "value": ""}}\n' for number in range(1_500)))
    kv("import", str(file))
    assert len(kv("scan", "many/", "--keys-only").stdout.split()) == 1_500


def test_files_with_values_are_private(kv, tmp_path):
    kv("put", "password", "secret")
    new, existing = tmp_path / "new", tmp_path / "existing"
    existing.touch(0o644)
    kv("export", str(new))
    kv("get", "password", "-o", str(existing))
    assert [file.stat().st_mode & 0o777 for file in (new, existing)] == [0o600, 0o600]
