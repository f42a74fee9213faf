"""Tests the decoder of saved files, and that the readers of each kind of file use it."""

import gzip
import io
import zipfile
from pathlib import PurePath

import pytest

from aspen.base.decoding import NotText, TextDecoder, decode_text
from aspen.cli.node.installed import _environment
from aspen.identity import Identity
from aspen.tools.migrate.bind_staging import staging
from aspen.tools.migrate.key_files import read_key_text, read_tsig_key
from aspen.tools.migrate.root import OUR_ROOT
from aspen.transport.tls.certificates import _read_bounded
from tests.support.cli.runner import aspen

TEXT = "Büro\n\u010a🌲\n"
each_encoding = pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])


def saved(text, encoding, line_end="\r\n"):
    """Return the text with a byte-order mark, as Windows saves it."""
    return ("\ufeff" + text.replace("\n", line_end)).encode(encoding)


def decode_bytewise(data):
    decoder = TextDecoder()
    return "".join(decoder.decode(bytes([byte])) for byte in data) + decoder.decode(b"", final=True)


def zip_archive():
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr("xl/workbook.xml", "<workbook/>")
    return buffer.getvalue()


@each_encoding
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("decode", [decode_text, decode_bytewise])
def test_mark_and_line_endings_do_not_matter(decode, line_end, encoding):
    assert decode(saved(TEXT, encoding, line_end)) == TEXT


@pytest.mark.parametrize(
    ("data", "line"),
    [
        ("a\r\nb\r\nBüro".encode("cp1252"), 3),
        (b"a\nb\0", 2),
        (TEXT.encode()[:-2], 2),
        (saved(TEXT, "utf-16-le")[:-7], 2),
        ("text".encode("utf-16-le"), 1),
        ("text".encode("utf-32"), 1),
    ],
)
@pytest.mark.parametrize("decode", [decode_text, decode_bytewise])
def test_everything_else_gets_one_message(decode, data, line):
    with pytest.raises(NotText, match=f"^line {line}: the text is not UTF-8: save it as UTF-8$"):
        decode(data)


@pytest.mark.parametrize("keep_bytes", [False, True])
def test_binary_formats_are_named(keep_bytes):
    formats = {
        zip_archive(): "a spreadsheet",
        bytes.fromhex("d0cf11e0a1b11ae10000"): "a spreadsheet",
        gzip.compress(b"text"): "gzip",
        bytes.fromhex("0000000200000001"): "BIND's raw format",
    }
    for data, name in formats.items():
        with pytest.raises(NotText, match=name):
            decode_text(data, keep_bytes=keep_bytes)


def test_kept_bytes_can_be_restored():
    data = b'TXT "B\xfcro \xc3\xbc"'
    assert decode_text(data, keep_bytes=True).encode(errors="surrogateescape") == data


@each_encoding
def test_each_kind_of_file_is_decoded(tmp_path, encoding):
    def save(text):
        (file := tmp_path / "file").write_bytes(saved(text, encoding))
        return file

    file = save("ASPEN_NODE_NAME=büro\n")
    assert _environment("aspen.service", {"EnvironmentFile": [str(file)]}) == {"ASPEN_NODE_NAME": "büro"}

    identity = Identity.from_hex("11" * 32)
    assert identity.z32 in aspen("pkarr", "show", str(save("11" * 32 + "\n"))).stdout

    clause = f'key "k" {{ algorithm hmac-sha256; secret "{"A" * 43}="; }};\n'
    assert read_tsig_key(save(clause)).name == "k."
    with staging(OUR_ROOT, PurePath(tmp_path)) as stage:
        assert stage.add_configuration(save(clause)).read_text() == clause

    pem = "-----BEGIN PRIVATE KEY-----\n"
    assert (read_key_text(save(pem)), _read_bounded(save(pem))) == (pem, pem.encode())
