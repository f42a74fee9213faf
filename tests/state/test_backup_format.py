"""Backup files round-trip through write and restore, and any corruption is detected and located."""

import itertools
import json
import os
import random
import socket
import tempfile
from pathlib import Path

import pytest

from aspen.errors import BackupError
from aspen.identity import Identity
from aspen.pkarr.core.records import build_message
from aspen.state.kv.commands import KvSet
from aspen.state.packets.commands import PacketPut
from aspen.state.store.backup_format import Decoder, Encoder, Header
from aspen.state.store.chunks import Chunk, Position, read_chunks
from aspen.state.store.environment import STATE_SCHEMA, STATE_TABLES
from tests.support.cli.runner import Exit, aspen
from tests.support.state.one_member import OneMember
from tests.support.state.stores import opened, rows

NOISE = random.Random(7).randbytes
PACKETS = tuple((bytes([n]) * 32, NOISE(300)) for n in range(50))
CHUNKS = [
    Chunk(0, STATE_TABLES.index("packets"), PACKETS[:25]),
    Chunk(1, STATE_TABLES.index("packets"), PACKETS[25:]),
    Chunk(2, STATE_TABLES.index("kv"), tuple((b"key/%03d" % n, NOISE(20)) for n in range(200))),
]


def header(tables=STATE_TABLES, **pairs):
    return Header(STATE_SCHEMA, b"c" * 16, 2, 70, 3, 12, 1_700_000_000_000, "0.1.0", (), tables, pairs)


def frames(head, chunks=CHUNKS):
    encoder = Encoder()
    return [encoder.begin(head), *map(encoder.chunk, chunks), encoder.end()]


HEADER = header(packets=50, kv=200)
FRAMES = frames(HEADER)
DATA = b"".join(FRAMES)
STARTS = [10, *itertools.accumulate(map(len, FRAMES[:-1]))]
"""Where the header, three chunks and the trailer begin."""


def given(data, *command, code=0):
    """Return the JSON that `aspen cluster` prints for a backup."""
    with tempfile.NamedTemporaryFile() as file:
        Path(file.name).write_bytes(data)
        done = aspen("cluster", *command, file.name, "--json", code=code)
    return json.loads(done.stdout or done.stderr)


def restore(data, data_dir, code=0, address="127.0.0.1:7304"):
    return given(data, "restore", "--data-dir", data_dir, "--node-id", 3, "--address", address, code=code)


def refusal(data, data_dir=None):
    """Return the error from reading a backup.

    If a folder is given, check that `verify` and `restore` report the same error and leave no files behind.
    """
    with pytest.raises(BackupError) as refused:
        [*(decoder := Decoder()).feed(data), decoder.finish()]
    if data_dir is not None:
        expected_error = {"error": "BackupError", "reason": str(refused.value)}
        assert (
            given(data, "verify", code=Exit.FAILED) == restore(data, data_dir, Exit.FAILED) == expected_error
        )
        assert not data_dir.exists()
    return refused.value


def flipped(at, bits):
    return DATA[:at] + bytes([DATA[at] ^ bits]) + DATA[at + 1 :]


@pytest.mark.parametrize("size", [1, 7, 999, len(DATA)])
def test_backup_round_trips_with_any_read_size(size):
    decoder = Decoder()
    read = [one for start in range(0, len(DATA), size) for one in decoder.feed(DATA[start : start + size])]
    assert [(one.chunk, one.offset) for one in read] == list(zip(CHUNKS, STARTS[1:4], strict=True))
    assert (decoder.finish().pairs, decoder.header, decoder.offset) == (250, HEADER, len(DATA))


def test_truncation_is_reported_with_offset_and_frame(tmp_path):
    for length in (0, 5, 10, 30):
        assert refusal(DATA[:length]).offset == length
    for number, start in enumerate(STARTS[1:], 1):
        for length in (start, start + 20, start + 60, start + len(FRAMES[number]) - 1):
            error = refusal(DATA[:length], tmp_path / "new")
            assert (error.offset, f"at byte {length}: the file is truncated" in str(error)) == (length, True)
            assert f"chunk {number} or the trailer, which starts at {start}" in str(error)


def test_bit_flip_is_reported_in_its_frame(tmp_path):
    for turn, at in enumerate(random.Random(3).sample(range(len(DATA)), 400)):
        error = refusal(flipped(at, 1 << at % 8), tmp_path / "new" if turn < 10 else None)
        number = sum(start <= at for start in STARTS) - 1
        assert error.offset in ((0, 8) if at < 10 else (STARTS[number],)), (at, str(error))
        assert number not in (1, 2, 3) or f"chunk {number}" in str(error)


DAMAGES = {  # expected message: (file contents, reported offset)
    "the head of chunk 3": (flipped(STARTS[3] + 6, 0x10), STARTS[3]),  # a corrupt length, not a truncation
    "expected frame 2, but found frame 3": (b"".join(FRAMES[n] for n in (0, 1, 3, 4)), STARTS[2]),
    "expected frame 1, but found frame 2": (b"".join(FRAMES[n] for n in (0, 2, 1, 3, 4)), STARTS[1]),
    "after the trailer": (DATA + b"x", len(DATA)),
    "chunks are missing": (b"".join(frames(header(packets=51, kv=200))), STARTS[-1]),
    "not an Aspen backup": (b"{}" * 100, 0),
    "format 2": (flipped(9, 3), 8),
    "what_is_this": (b"".join(frames(header((*STATE_TABLES, "what_is_this")))), STARTS[0]),
}


@pytest.mark.parametrize("expected_text", DAMAGES)
def test_corruption_is_described(expected_text):
    data, offset = DAMAGES[expected_text]
    error = refusal(data)
    assert expected_text in str(error)
    assert error.offset == offset


def test_oversized_chunk_is_not_decompressed():
    swelling = Chunk(0, 0, ((b"k", bytes(16 * 1_048_576)),))
    assert "larger than" in str(refusal(b"".join(frames(HEADER, [swelling]))))


@pytest.fixture(scope="module")
def source():
    """A backup with many frames, and the state it was taken from. A benchmark covers a million packets."""
    member = OneMember()
    message = build_message(bytes(32), ["@ A 192.0.2.1", "@ TXT found"])
    member.apply(*(PacketPut(NOISE(32), NOISE(64) + (1).to_bytes(8, "big") + message) for _ in range(2_000)))
    member.apply(*(KvSet(((b"k%d" % n, NOISE(50_000)),)) for n in range(120)))
    with member.store.read() as txn:
        chunks = list(read_chunks(txn, member.store.tables, Position()))
    held = rows(member.store)
    assert (len(held["packets"]), len(chunks) > 20) == (2_000, True)
    return b"".join(frames(header(**{name: len(pairs) for name, pairs in held.items()}), chunks)), held


def test_multi_frame_backup_is_restored(tmp_path, source, monkeypatch):
    monkeypatch.setattr("aspen.cluster.offline.BACKUP_COMMIT_CHUNKS", 8)
    data, held = source
    assert restore(data, tmp_path / "new")["pairs"] == sum(map(len, held.values()))
    with opened(tmp_path / "new", read_only=True) as store:
        assert [name for name, pairs in rows(store).items() if pairs != held[name]] == ["machine"]


def test_restore_keeps_existing_directory_contents(tmp_path, source):
    data = source[0]
    key = tmp_path / "identity.key"
    identity = Identity.generate()
    identity.save(key)
    for broken in (data[: len(data) // 2], data[:-1]):
        assert restore(broken, tmp_path, Exit.FAILED)["error"] == "BackupError"
        assert {path.name for path in tmp_path.iterdir()} == {"identity.key", "lock"}
    assert Identity.load(key).endpoint_id == identity.endpoint_id
    key.write_text("no key")
    assert restore(data, tmp_path, Exit.USAGE)["error"] == "IdentityError"
    (tmp_path / "notes").touch()
    assert "not empty" in restore(data, tmp_path, Exit.USAGE)["reason"]


@pytest.mark.parametrize("name", ["lost+found", ".snapshot", ".zfs"])
def test_restore_accepts_a_new_volume(tmp_path, source, name):
    (tmp_path / name).mkdir()
    restore(source[0], tmp_path)
    assert {name, "current"} < {path.name for path in tmp_path.iterdir()}


def test_suggested_start_command_suits_this_machine(monkeypatch, tmp_path):
    def bind(_socket, address):
        if taken.intersection(address):
            raise OSError("in use")

    monkeypatch.setattr(socket.socket, "bind", bind)
    monkeypatch.chdir(tmp_path)
    taken = {5300, 5301, 8080}
    line = "aspen node run --node-id 3 --data-dir"
    ports = "--host 127.0.0.1 --quic-port 7304 --dns-port 5302 --http-addr 127.0.0.1:8081"
    assert restore(DATA, "a b")["start"] == f"{line} 'a b' {ports}"
    taken = {"192.0.2.1"}  # behind NAT
    assert restore(DATA, "d", address="192.0.2.1:7300")["start"] == f"{line} d"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
@pytest.mark.root
def test_restore_as_root_keeps_directory_ownership(source):
    nobody = (65_534, 65_534)
    with tempfile.TemporaryDirectory() as name:  # other users can't enter pytest's directories
        os.chown(name, *nobody)
        data_dir = Path(name, "aspen")
        restore(source[0], data_dir)
        aspen("cluster", "recover", "--data-dir", data_dir, "--json", code=Exit.FAILED)
        aspen("node", "compact", "--data-dir", data_dir)
        assert {(path.stat().st_uid, path.stat().st_gid) for path in Path(name).rglob("*")} == {nobody}
    assert os.geteuid() == os.getegid() == 0
