"""A running node follows edits of the environment file that it was started with."""

import pytest

from aspen.cli.node.environment_file import EnvironmentFile


@pytest.fixture
def file(tmp_path):
    file = tmp_path / "aspen.env"
    file.write_text("ASPEN_ADMIN_TOKEN=old\nASPEN_ADMIN_TOKEN_ACCEPTED=older\n")
    return file


def test_changed_added_and_removed_variables_are_followed(file):
    environment = {"ASPEN_ADMIN_TOKEN": "old", "ASPEN_ADMIN_TOKEN_ACCEPTED": "older", "ASPEN_NODE_ID": "1"}
    followed = EnvironmentFile(file.with_name("aspen.toml"), environment)
    for token in ("new", "newer"):
        file.write_text(f"ASPEN_ADMIN_TOKEN='{token}'\nASPEN_CLUSTER_SECRET_ACCEPTED=s\nPATH=/tmp\n")
        assert followed.refresh() == []
        expected = {"ASPEN_ADMIN_TOKEN": token, "ASPEN_CLUSTER_SECRET_ACCEPTED": "s", "ASPEN_NODE_ID": "1"}
        assert environment == expected


def test_variable_from_elsewhere_is_kept_with_a_warning(file):
    environment = {"ASPEN_ADMIN_TOKEN": "from a drop-in"}
    followed = EnvironmentFile(file.with_name("aspen.toml"), environment)
    assert followed.refresh() == []
    file.write_text(file.read_text().replace("=old\n", "=new\n"))
    assert followed.refresh() == [
        f"ASPEN_ADMIN_TOKEN has changed in {file}, but the node has it from elsewhere"
    ]
    assert environment == {"ASPEN_ADMIN_TOKEN": "from a drop-in"}


def test_unreadable_file_changes_nothing_and_is_reported(file):
    environment = {"ASPEN_ADMIN_TOKEN": "old"}
    followed = EnvironmentFile(file.with_name("aspen.toml"), environment)
    file.unlink()
    file.mkdir()
    assert "are not applied" in followed.refresh()[0]
    assert "need a restart" in EnvironmentFile(file.with_name("aspen.toml"), environment).refresh()[0]
    assert environment == {"ASPEN_ADMIN_TOKEN": "old"}
