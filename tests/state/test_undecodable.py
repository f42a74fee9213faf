"""Every decoder of untrusted bytes raises its own error type for invalid UTF-8."""

import zlib

import aiohttp
import msgspec
import pytest

from aspen import errors
from aspen.client import Changes
from aspen.client.calls import HttpResponse, read_event, response_error
from aspen.config.joined import JOINED_FILE, read_joined
from aspen.nameserver import members_file
from aspen.peers.discovery.core import bootstrap, join
from aspen.peers.discovery.core.gossip import UnverifiedAnnouncement, decode_message
from aspen.raft.core.messages import Entry, EntryKind, Message, MessageType, Snapshot, decode_conf_change
from aspen.raft.core.messages import decode_message as decode_raft_message
from aspen.raft.core.roster import decode_context, decode_roster
from aspen.raft.shell.snapshots import decode_reference
from aspen.state.commands import decode_command
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.store.backup_format import Decoder, Encoder
from aspen.state.store.chunks import decode_chunk
from aspen.state.zones.commands import ZoneChunk
from tests.support.real_node import real_node, url_of

_MARK = "not-utf-8"


def packed(value):
    """Return MessagePack in which the string `_MARK` is replaced by invalid UTF-8."""
    return msgspec.msgpack.encode(value).replace(_MARK.encode(), b"\xff" * len(_MARK))


_MEMBER = [1, bytes(32), [[_MARK, 1]], bytes(16)]
_ANNOUNCEMENT = [bytes(32), bytes(32), 1, [], _MARK, 0, 0, bytes(32)]
_JSON = b'{"a": "\xff"}'
_EVENT = b'{"revision": 1, "progress": "\xff", "changes": [{"type": "\xff"}]}'
_BACKUP = Encoder().begin({"aspen_version": msgspec.Raw(packed(_MARK))})
_CHUNK = packed([_MARK, []])
_SNAPSHOT = Snapshot(packed([b"", 1, [bytes(16), [], [_MEMBER]]]))


@pytest.mark.parametrize(
    ("kind", "decode", "data"),
    [
        (errors.InputError, join.decode_request, packed(["join", _MARK, 0, []])),
        (errors.InputError, join.decode_answer, packed(["declined", _MARK, ""])),
        (errors.InputError, bootstrap.decode, packed(["here", 1, 1, [[bytes(32), [[_MARK, 1]]]]])),
        (errors.GossipError, decode_message, packed([_MARK])),
        (errors.GossipError, decode_message, packed([1, [bytes(32), [[_MARK, 1]]]])),
        (errors.GossipError, UnverifiedAnnouncement, packed([_MARK, b""])),
        (errors.GossipError, UnverifiedAnnouncement, packed([packed(_ANNOUNCEMENT), bytes(64)])),
        (errors.CommandError, decode_command, packed([60, _MARK, b""])),
        (errors.CommandError, decode_command, packed([_MARK])),
        (errors.CommandError, decode_command, packed(SettingPut(_MARK, b"x"))),
        (errors.CommandError, decode_command, packed(SettingDelete(_MARK))),
        (errors.StorageError, decode_chunk, zlib.crc32(_CHUNK).to_bytes(4, "big") + _CHUNK),
        (errors.BackupError, lambda data: list(Decoder().feed(data)), _BACKUP),
        (errors.RaftWireError, decode_raft_message, packed([_MARK])),
        (errors.RaftWireError, decode_conf_change, Entry(kind=EntryKind.CONF_CHANGE, data=packed([_MARK]))),
        (errors.RaftWireError, decode_context, packed([[_MEMBER]])),
        (errors.RaftWireError, decode_roster, packed([bytes(16), [], [_MEMBER]])),
        (errors.RaftWireError, decode_reference, Message(MessageType.SNAP, snapshot=_SNAPSHOT)),
        (errors.ClientError, lambda data: HttpResponse(data, 0).read(dict[str, str]), _JSON),
        (errors.ClientError, lambda data: read_event("changes", data, Changes), _EVENT),
        (errors.ClientError, lambda data: HttpResponse(data, 0).read(list), b"[" * 100_000),
        (errors.RaftWireError, decode_raft_message, b"\xc1"),
    ],
    ids=lambda value: getattr(value, "__name__", "-"),
)
def test_invalid_utf8_is_the_senders_error(kind, decode, data):
    with pytest.raises(kind):
        decode(data)


def test_rejection_with_invalid_utf8_is_still_a_rejection():
    assert response_error(500, b'{"error": "\xff", "reason": ""}', is_write=False).code == "http_500"


async def test_invalid_utf8_in_node_files(tmp_path):
    (tmp_path / JOINED_FILE).write_bytes(b'x = "\xff"')
    with pytest.raises(errors.ConfigError):
        read_joined(tmp_path)
    (tmp_path / JOINED_FILE).unlink()
    (tmp_path / "dns-nodes").write_bytes(packed([[1, "", [[_MARK, 1]]]]))
    assert members_file.read_nodes(tmp_path) == ()
    (tmp_path / "founding.json").write_bytes(b'{"promised_to": "\xff"}')
    with pytest.raises(errors.ConfigError, match=r"damaged or was edited|is damaged"):
        await real_node(tmp_path, init=False, auto_cluster=3).__aenter__()


async def test_invalid_utf8_in_saved_addresses_and_request_bodies(tmp_path):
    (tmp_path / "addresses.json").write_bytes(b'{"\xff": []}')
    async with real_node(tmp_path) as node, aiohttp.ClientSession(url_of(node)) as http:
        answer = await http.post("/v1/zones", data=b'{"name": "\xff"}')
        assert (answer.status, (await answer.json())["error"]) == (400, "bad_json")


@pytest.mark.parametrize("field", range(4))
def test_fields_of_a_zone_record_are_type_checked(field):
    """`ZoneRecord` is compiled, and the decoder depends on the annotations that the compiler gives it."""
    record = [b"\0", 1, 300, bytes(4)]
    record[field] = "text"
    with pytest.raises(errors.StorageError, match="got `str`"):
        decode_command(msgspec.msgpack.encode(ZoneChunk(bytes(16), b"\0", 0, (record,))))


def test_newer_command_halts_regardless_of_its_fields():
    """Rejecting the command would make this member's state diverge from that of newer members."""
    with pytest.raises(errors.StorageError, match="kind 250"):
        decode_command(packed([250, _MARK]))
