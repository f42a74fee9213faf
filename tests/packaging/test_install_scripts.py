"""Tests the install scripts. pip, uv and apt-get are replaced by stubs."""

import os
import shutil
import subprocess

import pytest

from tests.support.cli.documented import ROOT, blocks_for
from tests.support.network_namespace import machine_network
from tests.support.programs import needs

STUBS = {
    "python": "exit $TOO_OLD",
    "pip": '[ $1 != config ] || exec echo "$SETTINGS"\necho "pip $*"\ncase $* in *" uv") exit $NO_UV;; esac',
    "uv": 'echo "uv $*"\nenv | grep -E "^(PIP_CONSTRAINT|SSL_CERT_FILE|UV_.*|XDG_.*)=" | sort\nexit $FAILS',
    "apt-get": 'echo "apt-get $*" >>"$(dirname "$0")/asked"\nexit $FAILS',
    "dpkg-query": 'for one; do case $one in --*|jq|nsd) ;; *) echo "installed $one";; esac; done\nexit 1',
    "install": "",  # would write /usr/sbin/policy-rc.d
}
BY_PIP = "pip install --quiet --editable ."


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a script and returns the lines that it and the stubs print."""
    (programs := tmp_path / "bin").mkdir()
    for name, script in STUBS.items():
        (programs / name).touch(0o755)
        (programs / name).write_text(f"#!/bin/sh\n{script}\n")

    def lines(script: str, **environment: str) -> list[str]:
        arguments = [tmp_path, "--editable", "."] if script == "install-packages.sh" else []
        environment["PATH"] = f"{programs}:/usr/bin:/bin"
        command = [ROOT / "scripts" / script, *arguments]
        return subprocess.check_output(command, env=environment, text=True).splitlines()

    return lines


def test_environment_with_an_older_python_is_refused(run, capfd):
    with pytest.raises(subprocess.CalledProcessError):
        run("install-packages.sh", TOO_OLD="1")
    assert "make clean" in capfd.readouterr().err


def test_uv_gets_the_pip_settings(run, tmp_path):
    settings = ":env:.disable-pip-version-check='1'\nglobal.cert='/etc/ssl/own.crt'"
    first, second, *variables = run("install-packages.sh", SETTINGS=settings, PIP_FIND_LINKS="/one /two")
    assert first == "pip install --quiet --only-binary :all: uv"
    assert second == f"uv pip install --quiet --python {tmp_path}/bin/python --editable ."
    pins = {f"{name}_CONSTRAINT={ROOT}/constraints.txt" for name in ("PIP", "UV", "UV_BUILD")}
    cache = f"XDG_CACHE_HOME={ROOT}/build/cache"
    assert set(variables) == {*pins, cache, "SSL_CERT_FILE=/etc/ssl/own.crt", "UV_FIND_LINKS=/one,/two"}


def test_pip_is_the_fallback_for_custom_indexes_and_uv_failures(run):
    for name in (
        "global.index-url",
        ":env:.extra-index-url",
        "install.no-index",
        "global.find-links",
        "global.proxy",
    ):
        assert run("install-packages.sh", SETTINGS=f"{name}='its own'") == [BY_PIP]
    assert run("install-packages.sh", NO_UV="1")[1:] == [BY_PIP]
    assert run("install-packages.sh", FAILS="1")[-1] == BY_PIP


def test_wheel_is_built_with_pinned_tools_and_runs_with_the_newest_libraries(tmp_path):
    (scripts := tmp_path / "scripts").mkdir()
    script = shutil.copy(ROOT / "scripts/install-wheel.sh", scripts)
    # This stub creates a virtual environment with itself as pip. As pip, it ends the script at `install`.
    (python := tmp_path / "python").touch(0o755)
    python.write_text(
        "#!/bin/sh\n"
        '[ $1 != -m ] || exec install -D "$0" "$3/bin/pip"\n'
        "echo $1 $PIP_CONSTRAINT $PIP_BUILD_CONSTRAINT\n"
        "[ $1 = wheel ]\n"
    )
    result = subprocess.run([script, python, tmp_path / "venv"], capture_output=True, text=True)
    pins = tmp_path / "constraints.txt"
    assert result.stdout.splitlines()[1:] == [f"wheel {pins} {pins}", "install"]

    environment = os.environ | {"WHEEL_FILE": "built.whl"}
    result = subprocess.run([script, python, tmp_path / "venv"], env=environment, capture_output=True)
    assert result.stdout == b"install\n"


def test_missing_programs_are_installed_by_root_and_listed_otherwise(run, tmp_path):
    output = run("test-programs.sh")
    apt_log = tmp_path / "bin" / "asked"
    if os.geteuid() != 0:
        assert (output[-1].endswith(": nsd jq"), apt_log.exists()) == (True, False)
        return
    assert output == ["Installing programs that tests use: nsd jq"]
    assert (
        apt_log.read_text() == "apt-get update -qq\napt-get install -y -qq --no-install-recommends nsd jq\n"
    )
    last_line = run("test-programs.sh", FAILS="100")[-1]
    assert last_line == "Some packages could not be installed; tests that need them are skipped."


@pytest.mark.slow
@pytest.mark.root  # Other users' tests have no network for the download.
@needs("micromamba")
def test_documented_python(request, tmp_path):
    (script,) = blocks_for(request)["how-to/install.md"]
    script = script.replace("/opt", str(tmp_path)).replace("/usr/local/bin", str(tmp_path / "bin"))
    (tmp_path / "bin").mkdir()
    with machine_network():
        subprocess.run(["bash", "-ec", script * 2], cwd=ROOT, check=True)  # The second time is an update.
    probe = "import ensurepip, os, ssl; print(*map(os.path.realpath, ssl.get_default_verify_paths()[:2]))"
    trusted = subprocess.check_output([tmp_path / "bin/python3.15", "-c", probe], env={}, text=True)
    assert trusted.split() == ["/etc/ssl/certs/ca-certificates.crt", "/etc/ssl/certs"]
