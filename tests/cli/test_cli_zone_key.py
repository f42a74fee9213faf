"""`aspen zone key`, against a stand-in for a node."""

import json
from collections.abc import Callable

import pytest
from typer.testing import Result

Aspen = Callable[..., Result]


@pytest.fixture(autouse=True)
def _addr(node, monkeypatch):
    monkeypatch.setenv("ASPEN_ADDR", node.url)


def test_a_key_made_up_is_printed_as_isc_tools_read_it(aspen, node):
    added = aspen("zone", "key", "add", "transfer.example.", "--algorithm", "hmac-sha512")
    assert added.exit_code == 0, added.output
    assert added.stdout == (
        'key "transfer.example." {\n\talgorithm hmac-sha512;\n\tsecret "bWFkZSB1cA==";\n};\n'
    )
    listed = aspen("zone", "key", "list").stdout
    assert "transfer.example." in listed
    assert "bWFkZSB1cA==" not in listed


def test_a_key_is_printed_as_knot_s_tools_read_it(aspen, node):
    added = aspen("zone", "key", "add", "k", "--algorithm", "HMAC-SHA1", "--knot")
    assert (added.exit_code, added.stdout) == (0, "hmac-sha1:k.:bWFkZSB1cA==\n")
    brought = aspen("zone", "key", "add", "k", "--replace", "--secret-stdin", "--knot", stdin=b"c2Vj\ncmV0\n")
    assert (brought.exit_code, brought.stdout) == (0, "hmac-sha256:k.:c2VjcmV0\n")


def test_a_secret_comes_by_standard_input_and_is_not_printed(aspen, node):
    added = aspen("zone", "key", "add", "k", "--secret-stdin", stdin=b"c29tZSBzZWNy\nZXQ=\n")
    assert (added.exit_code, added.stdout) == (0, "added k. (hmac-sha256)\n")
    assert node.tsig["k."] == ("hmac-sha256", "c29tZSBzZWNyZXQ=")


@pytest.mark.parametrize(
    "file",
    [
        'key "k" {\n\talgorithm hmac-sha512;\n\tsecret "c29tZSBzZWNyZXQ=";\n};\n',
        "key k { algorithm HMAC-SHA512; secret c29tZSBzZWNyZXQ=; };",
        "hmac-sha512:k.:c29tZSBzZWNyZXQ=\n",
        "key:\n  - id: k\n    algorithm: hmac-sha512\n    secret: c29tZSBzZWNyZXQ=\n",
        "k. hmac-sha512. c29tZSBzZWNyZXQ=\n",
        "Private-key-format: v1.3\nAlgorithm: 165 (HMAC_SHA512)\nKey: c29tZSBzZWNyZXQ=\nBits: AAA=\n",
    ],
)
def test_a_secret_comes_in_a_key_file(aspen, node, file):
    added = aspen("zone", "key", "add", "k", "--secret-stdin", stdin=file.encode())
    assert (added.exit_code, added.stdout) == (0, "added k. (hmac-sha512)\n"), added.stderr
    assert node.tsig["k."] == ("hmac-sha512", "c29tZSBzZWNyZXQ=")
    two = aspen("zone", "key", "add", "two", "--secret-stdin", stdin=2 * f"{file}\n".encode())
    assert (two.exit_code, "there are 2 keys" in two.stderr) == (2, True)


@pytest.mark.parametrize("given", [b"", b"not base64!\n"])
def test_what_is_no_secret_is_refused_without_being_repeated(aspen, node, given):
    refused = aspen("zone", "key", "add", "k", "--secret-stdin", stdin=given)
    assert refused.exit_code == 2
    assert "not base64!" not in refused.stderr
    assert not node.tsig


def test_a_key_that_is_there_is_exchanged_only_if_asked(aspen, node):
    assert aspen("zone", "key", "add", "k").exit_code == 0
    assert aspen("zone", "key", "add", "k").exit_code == 1
    assert aspen("zone", "key", "add", "k", "--replace").exit_code == 0


def test_a_key_is_removed_once(aspen, node):
    aspen("zone", "key", "add", "k")
    assert aspen("zone", "key", "remove", "k").stdout == "removed k.\n"
    assert aspen("zone", "key", "remove", "k").exit_code == 3


def test_programs_get_json(aspen, node):
    added = json.loads(aspen("zone", "key", "add", "k", "--json").stdout)
    assert added == {"name": "k.", "algorithm": "hmac-sha256", "secret": "bWFkZSB1cA=="}
    assert json.loads(aspen("zone", "key", "list", "--json").stdout) == {
        "keys": [{"name": "k.", "algorithm": "hmac-sha256"}]
    }
    assert json.loads(aspen("zone", "key", "remove", "k", "--json").stdout) == {"name": "k."}
