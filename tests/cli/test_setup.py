"""What `aspen setup` plans, and what it refuses. `packaging/test_setup.py` runs it."""

import subprocess
import time
from pathlib import Path

import pytest

from aspen.cli.setup.files import Addresses, render_config, with_variables
from aspen.cli.setup.machine import Machine
from aspen.cli.setup.plan import make_plan, parse_setup_ticket
from aspen.cli.setup.questions import ClusterChoices, Questions
from aspen.cluster.notifications.destinations import DESTINATIONS, StoredDestination
from aspen.config.joined import Joined, write_joined
from aspen.config.shared import shareable_settings
from aspen.config.sources import load_config
from aspen.errors import AspenError
from aspen.identity import ClusterSecret, ClusterSecrets, Identity
from aspen.peers.discovery.core.gossip import TOPIC_CONTEXT, Peer
from aspen.peers.discovery.core.join import Ticket
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.store.backup_format import Encoder, Header
from aspen.state.store.chunks import Chunk
from aspen.state.store.environment import STATE_SCHEMA, STATE_TABLES
from aspen.state.zones.apply import SEALED_RINGS
from aspen.transport.tls.certificates import CERTIFICATE

SUPPLIED = Path(__file__).parents[2] / "deploy/systemd"
SECRET = "the-secret-of-this-cluster"
ISSUER = Identity.from_seed(b"i" * 32)
WRITTEN = render_config(Addresses(("127.0.0.1",)))


@pytest.fixture
def machine(tmp_path):
    for name in ("aspen.toml", "aspen.env"):
        (tmp_path / name).write_text((SUPPLIED / name).read_text())
    (tmp_path / "data").mkdir()
    return Machine(tmp_path, tmp_path / "data")


def ticket(secret=SECRET, host="127.0.0.2", age_s=0, is_setup=True) -> str:
    nodes = (Peer(ISSUER.endpoint_id, ((host, 7300),)),)
    plain = Ticket(ClusterSecret(secret).derive(TOPIC_CONTEXT), b"c" * 16, nodes)
    issued_s = int(time.time()) - age_s
    return plain.sign(ISSUER.endpoint_id, ISSUER.sign, issued_s, b"n" * 16, is_setup=is_setup).encode()


def plan(machine, join=None, restore=None, **flags):
    questions = Questions(**{"address": "127.0.0.1"} | flags)
    return make_plan(machine, questions, None if join is None else parse_setup_ticket(join), restore)


def shareable_settings_in(file: Path) -> list[str]:
    loaded = load_config(config_file=file, environment={}, flags={})
    return [name for name in shareable_settings() if loaded.origin(name) != "default"]


def test_neither_the_supplied_nor_the_written_file_overrides_a_shared_setting(machine):
    assert not shareable_settings_in(machine.config_file)
    planned = plan(machine, origin="Keys.Example.", public_address="203.0.113.1")
    assert planned.new_cluster == ClusterChoices("keys.example", open_publishing=False)
    machine.config_file.write_text(planned.config_text)
    assert not shareable_settings_in(machine.config_file)
    assert machine.config().dns_server.https_config.domains == ["203.0.113.1", "127.0.0.1"]
    assert plan(machine, address=None).config_text == planned.config_text


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ({"address": "ns1"}, "not an IP address"),
        ({"address": "::"}, "choose an address"),
        ({"address": "203.0.113.1"}, "--public-address"),
        ({"origin": "https://example.com"}, "must be a domain name"),
        ({"origin": "aspen.test", "acme": True}, "no public CA"),
        ({"origin": "relay", "acme": True}, "no public CA"),
        ({"origin": "_relay.example.com", "acme": True}, "no public CA"),
        ({"restore": SUPPLIED}, "needs a backup file"),
        ({"restore": SUPPLIED / "aspen.toml"}, "not an Aspen backup"),
        ({"join": ""}, "ticket --setup"),
        ({"join": ticket(is_setup=False)}, "ticket --setup"),
        ({"join": ticket()[:-9]}, "copied all of it"),
        ({"join": ticket(age_s=200_000)}, "expired"),
        ({"join": ticket(host="2001:db8::1")}, "give an IPv6 address"),
    ],
)
def test_a_mistake_gets_its_remedy(machine, flags, remedy):
    with pytest.raises(AspenError, match=remedy):
        plan(machine, **flags)


def test_an_edited_file_is_never_replaced(machine):
    edited = WRITTEN + "port = 443\n"
    machine.config_file.write_text(edited)
    assert plan(machine).config_text == edited
    with pytest.raises(AspenError, match="has been edited"):
        plan(machine, public_address="203.0.113.1")
    machine.config_file.write_text("dns_port = 53\n")
    with pytest.raises(AspenError, match="written by hand"):
        plan(machine)


def test_a_machine_with_a_secret_can_only_join_that_cluster(machine):
    machine.add_variables({"ASPEN_CLUSTER_SECRET": SECRET})
    assert not plan(machine, ticket()).is_member
    with pytest.raises(AspenError, match="isn't a member"):
        plan(machine)
    with pytest.raises(AspenError, match="another cluster"):
        plan(machine, ticket("the-secret-of-another-cluster"))


def test_a_member_resumes_with_its_saved_answers_or_an_expired_ticket(machine):
    write_joined(machine.data_dir, Joined(node_id=1))
    with pytest.raises(AspenError, match="secret is missing"):
        plan(machine)
    machine.add_variables({"ASPEN_CLUSTER_SECRET": SECRET})
    assert plan(machine).is_repeated
    assert plan(machine, ticket(age_s=200_000)).is_member
    machine.pending_file.write_text('{"origin": "keys.example", "open_publishing": true}')
    assert plan(machine).new_cluster == ClusterChoices("keys.example", open_publishing=True)
    assert not plan(machine).is_repeated


def test_a_member_that_was_given_auto_cluster_can_run_the_command_again(machine):
    edited = WRITTEN.replace("dns_port", "auto_cluster = 3\nreplace_after_secs = 1800\ndns_port")
    machine.config_file.write_text(edited)
    machine.add_variables({"ASPEN_CLUSTER_SECRET": SECRET})
    with pytest.raises(AspenError, match="joins a cluster by itself"):
        plan(machine, ticket())
    write_joined(machine.data_dir, Joined(node_id=1))
    assert plan(machine).config_text == edited


@pytest.mark.parametrize(
    ("file", "text"),
    [("aspen.env", "ASPEN_DATA_DIR={}\n"), ("aspen.toml", f'data_dir = "{{}}"\n{WRITTEN}')],
    ids=["variable", "setting"],
)
def test_a_configured_data_directory_is_used(tmp_path, file, text):
    elsewhere = tmp_path / "elsewhere"
    (tmp_path / file).write_text(text.format(elsewhere))
    machine = Machine(tmp_path, tmp_path / "data")
    assert machine.data_dir == machine.config().data_path == elsewhere
    assert f"--data-dir={elsewhere}" in machine.run_command()


@pytest.mark.parametrize("path", ["", "data"])
def test_a_data_directory_that_depends_on_the_working_directory_is_refused(tmp_path, path):
    (tmp_path / "aspen.env").write_text(f"ASPEN_DATA_DIR={path}\n")
    with pytest.raises(AspenError, match=r"must be an absolute path: .*ASPEN_DATA_DIR"):
        Machine(tmp_path, tmp_path / "data")


def test_an_unclosed_quote_is_reported_without_the_secret(machine):
    machine.environment_file.write_text(f'ASPEN_CLUSTER_SECRET="{SECRET}\n')
    with pytest.raises(AspenError, match=r"ASPEN_CLUSTER_SECRET .* no closing quote") as raised:
        plan(machine)
    assert SECRET not in str(raised.value)


def test_the_certificate_is_renewed_only_shortly_before_it_expires(machine):
    def certificate_on(day: int) -> str:
        machine.provide_certificate(["127.0.0.1"], time.time() + day * 86_400)
        return machine.certificate_file.read_text()

    assert certificate_on(0) == certificate_on(790) != certificate_on(800)


def test_a_secret_with_special_characters_is_read_back_unchanged(machine):
    secret = """'a "b" $c \\d #é;"""
    machine.add_variables({"ASPEN_CLUSTER_SECRET": secret})
    assert machine.config().cluster_secret == secret
    script = with_variables("", {"SECRET": secret}) + 'printf %s "$SECRET"'
    assert subprocess.check_output(["sh", "-c", script], text=True) == secret


def backup_with(file: Path, settings: dict[str, bytes]) -> Path:
    header = Header(STATE_SCHEMA, b"c" * 16, 1, 9, 1, 0, 0, "", (), STATE_TABLES, {"settings": len(settings)})
    rows = sorted((name.encode(), value) for name, value in settings.items())
    encoder = Encoder()
    chunk = Chunk(0, STATE_TABLES.index("settings"), tuple(rows))
    file.write_bytes(encoder.begin(header) + encoder.chunk(chunk) + encoder.end())
    return file


def sealed(name: str) -> bytes:
    return KeyEncryptor(ClusterSecrets.of([SECRET])).seal(name, b"private")


@pytest.fixture
def backup(tmp_path, monkeypatch):
    monkeypatch.setenv("ASPEN_CLUSTER_SECRET", SECRET)
    return backup_with(tmp_path / "aspen.backup", {CERTIFICATE: sealed(CERTIFICATE)})


@pytest.mark.parametrize("name", [CERTIFICATE, SEALED_RINGS.name(1), DESTINATIONS.name("mail")])
def test_a_restore_needs_the_secret_that_decrypts_the_backup(machine, tmp_path, monkeypatch, name):
    value = sealed(name)
    if name.startswith(DESTINATIONS.prefix):
        value = DESTINATIONS.codec.encode(StoredDestination("id", "mail", value))
    backup = backup_with(tmp_path / "aspen.backup", {name: value})
    monkeypatch.delenv("ASPEN_CLUSTER_SECRET", raising=False)
    with pytest.raises(AspenError, match="needs the backup's cluster secret"):
        plan(machine, restore=backup)
    machine.add_variables({"ASPEN_CLUSTER_SECRET": "the-secret-after-a-rotation"})
    with pytest.raises(AspenError, match="doesn't decrypt"):
        plan(machine, restore=backup)
    machine.add_variables({"ASPEN_CLUSTER_SECRET_ACCEPTED": SECRET})
    assert plan(machine, restore=backup).cluster_secret == "the-secret-after-a-rotation"
    monkeypatch.setenv("ASPEN_CLUSTER_SECRET", SECRET)
    with pytest.raises(AspenError, match="differs"):
        plan(machine, restore=backup)


def test_a_restore_warns_of_a_typed_secret_that_it_cannot_check(machine, backup, tmp_path, capsys):
    plain = backup_with(tmp_path / "plain.backup", {"other": b"value"})
    plan(machine, restore=backup)
    assert "can't be checked" not in capsys.readouterr().err
    plan(machine, restore=plain)
    assert "can't be checked" in capsys.readouterr().err
    machine.add_variables({"ASPEN_CLUSTER_SECRET": SECRET})
    plan(machine, restore=plain)
    assert "can't be checked" not in capsys.readouterr().err


def test_a_restore_refuses_a_truncated_backup_and_a_machine_with_data(machine, backup):
    write_joined(machine.data_dir, Joined(node_id=1))
    with pytest.raises(AspenError, match="has a node's data"):
        plan(machine, restore=backup)
    backup.write_bytes(backup.read_bytes()[:-1])
    with pytest.raises(AspenError, match="truncated"):
        plan(machine, restore=backup)


def test_an_interrupted_restore_is_repeated_only_until_its_store_is_complete(machine, backup, tmp_path):
    machine.restoring_file.write_text(plan(machine, restore=backup).backup.digest)
    machine.add_variables({"ASPEN_CLUSTER_SECRET": SECRET})
    write_joined(machine.data_dir, Joined(node_id=1))
    assert plan(machine, restore=backup).backup
    with pytest.raises(AspenError, match="restore was interrupted"):
        plan(machine)

    (machine.data_dir / "current").write_text("state-1\n")
    for resumed in (plan(machine), plan(machine, restore=backup)):
        assert (resumed.backup, resumed.is_first_node) == (None, True)
    with pytest.raises(AspenError, match="has a node's data"):
        plan(machine, restore=backup_with(tmp_path / "other.backup", {"other": b"value"}))
