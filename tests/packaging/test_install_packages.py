"""scripts/install-packages.sh: when uv installs, when pip does, and what each is told. Both are stand-ins."""

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CONSTRAINTS = str(ROOT / "constraints.txt")
TOLD = ("PIP_CONSTRAINT", "SSL_CERT_FILE", "UV_BUILD_CONSTRAINT", "UV_CONSTRAINT", "UV_FIND_LINKS")
PIP = """#!/bin/sh
[ "$1" != config ] || exec cat "$(dirname "$0")/settings"
echo "pip $*" >>"$(dirname "$0")/done"
case "$*" in *" uv") exit "$UV_MISSING" ;; esac
"""
UV = """#!/bin/sh
{ echo "uv $*"; env; } >>"$(dirname "$0")/done"
exit "$UV_FAILS"
"""


def install(
    folder: Path, settings: str = "", *, missing: int = 0, fails: int = 0, **environment: str
) -> list[str]:
    """What was run, and what uv was told by the environment."""
    programs = folder / "bin"
    programs.mkdir()
    (programs / "settings").write_text(settings)
    for name, script in (("pip", PIP), ("uv", UV)):
        (programs / name).write_text(script)
        (programs / name).chmod(0o755)
    given = {name: text for name, text in os.environ.items() if name not in (*TOLD, "PIP_FIND_LINKS")}
    given |= {"UV_MISSING": str(missing), "UV_FAILS": str(fails), **environment}
    command = [ROOT / "scripts" / "install-packages.sh", folder, "--editable", "."]
    subprocess.run(command, env=given, check=True, timeout=60)
    lines = (programs / "done").read_text().splitlines()
    return [line for line in lines if line.startswith(("pip ", "uv ", *(f"{name}=" for name in TOLD)))]


def test_uv_installs_what_pip_would(tmp_path):
    settings = ":env:.disable-pip-version-check='1'\nglobal.cert='/etc/ssl/own.crt'\n"
    first, second, *told = install(tmp_path, settings, PIP_FIND_LINKS="/one /two")
    assert first == "pip install --quiet --only-binary :all: uv"
    assert second == f"uv pip install --quiet --python {tmp_path}/bin/python --editable ."
    assert sorted(told) == [
        f"PIP_CONSTRAINT={CONSTRAINTS}",
        "SSL_CERT_FILE=/etc/ssl/own.crt",
        f"UV_BUILD_CONSTRAINT={CONSTRAINTS}",
        f"UV_CONSTRAINT={CONSTRAINTS}",
        "UV_FIND_LINKS=/one,/two",
    ]


@pytest.mark.parametrize(
    "setting",
    [
        "global.index-url='https://packages.example/simple'",
        ":env:.extra-index-url='https://packages.example/simple'",
        "install.no-index='true'",
        "global.find-links='/packages'",
        "global.proxy='http://proxy.example:3128'",
    ],
)
def test_pip_installs_at_once_where_only_it_knows_the_index(tmp_path, setting):
    assert install(tmp_path, f"{setting}\n") == ["pip install --quiet --editable ."]


def test_pip_installs_where_uv_is_not_to_be_had(tmp_path):
    assert install(tmp_path, missing=1)[1:] == ["pip install --quiet --editable ."]


def test_pip_installs_where_uv_fails(tmp_path):
    assert install(tmp_path, fails=1)[-1] == "pip install --quiet --editable ."
