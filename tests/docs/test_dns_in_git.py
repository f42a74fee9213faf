"""Runs the guide to keeping DNS in git, including the commands of its pipeline."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from aspen.tools.apply.directory import Directory
from tests.support.cli.documented import blocks_for
from tests.support.real_node import node_in_thread, url_of

ADMIN_TOKEN = "a" * 32


@pytest.mark.nightly
@pytest.mark.slow
def test_guide(request, tmp_path, monkeypatch):
    export, table, change, create_token, workflow, check = blocks_for(request)["how-to/dns-in-git.md"]
    jobs = {name: job["steps"][-1]["run"] for name, job in yaml.safe_load(workflow)["jobs"].items()}
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("GITHUB_STEP_SUMMARY", "summary")

    def shell(script: str, token: str = ADMIN_TOKEN, status: int = 0) -> str:
        environment = os.environ | {"ASPEN_TOKEN": token}
        command = ["bash", "-eo", "pipefail", "-c", script]
        result = subprocess.run(command, env=environment, capture_output=True, text=True)
        assert result.returncode == status, result.stderr
        return result.stdout

    with node_in_thread(tmp_path / "node", admin_token=ADMIN_TOKEN) as running:
        monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
        shell(f"aspen zone create example.com --ns ns.example.net.\n{export}")
        Path("dns/dns.toml").write_text(table)
        assert shell(change).endswith("+ shop.example.com. 300 A 192.0.2.80\n\nApplied 1 step.\n")
        token = shell(create_token).strip()
        shell("aspen record delete shop.example.com A")
        (step,) = json.loads(shell(f"{check.strip()} --json", token, status=6))["steps"]
        shell(jobs["plan"], token)
        assert step["diff"][0] in Path("summary").read_text()
        shell(f"OPTION=--strict\n{jobs['apply']}")
        assert shell(check, token).startswith("Nothing to change.")
        with Path("dns/zones/example.com.zone").open("a") as file:
            file.write("blog 300 CNAME pages.example.net\n")
        shell(jobs["plan"], token, status=1)
        assert "is a trailing dot missing?" in Path("summary").read_text()
        shell(f"OPTION=--force\n{jobs['apply']}")
        shell(jobs["plan"], token)


def test_example_of_the_reference(request, tmp_path):
    (example,) = blocks_for(request)["reference/dns-directory.md"]
    (tmp_path / "dns.toml").write_text(example)
    directory = Directory(tmp_path)
    assert directory.mistakes == []
    assert all(directory.description.objects.values())
