"""Tests the manual page and the shell completion that `make install` installs, with man and real shells."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.cli.documented import BIN, ROOT
from tests.support.packaging.booted import make
from tests.support.programs import program

pytestmark = pytest.mark.thorough

ZSH_SESSION = r"""
zmodload zsh/zpty
zpty shell zsh --no-rcs --interactive
zpty -w shell "fpath=($1 \$fpath); autoload compinit; compinit -u -D"
zpty -w shell 'aspen kv lea'$'\t''--help; echo "finished"" $?"'
zpty -r shell output '*finished [0-9]*'
print -r -- $output
"""
"""Types a command into an interactive zsh, with one Tab, and prints the terminal's output."""


@pytest.fixture(scope="module")
def share(tmp_path_factory) -> Path:
    """Install the help files of the program that runs the tests, and return their `share` directory."""
    root = tmp_path_factory.mktemp("help")
    (programs := root / "usr/local/lib/aspen/bin").mkdir(parents=True)
    (programs / "aspen").symlink_to(BIN / "aspen")
    (programs / "python").touch(0o755)
    (programs / "python").write_text(f'#!/bin/sh\nexec {BIN}/python "$@"\n')
    subprocess.run(
        [ROOT / "deploy/install.sh", "help-files"], env=os.environ | {"DESTDIR": str(root)}, check=True
    )
    return root / "usr/local/share"


def run(name: str, *arguments: object) -> subprocess.CompletedProcess[str]:
    path = program(name)
    environment = os.environ | {"PATH": f"{BIN}:/usr/bin:/bin", "LC_ALL": "C.UTF-8", "MANWIDTH": "100"}
    return subprocess.run([path, *arguments], env=environment, capture_output=True, text=True, timeout=60)


@pytest.fixture(scope="module")
def manual(share) -> subprocess.CompletedProcess[str]:
    return run("man", "--warnings", "--local-file", share / "man/man1/aspen.1")


def test_manual_page_renders_without_warnings(manual):
    assert manual.returncode == 0
    assert manual.stderr == ""


def test_manual_page_covers_the_reference(manual):
    reference = (ROOT / "docs/reference/cli.md").read_text("utf-8")
    commands = re.findall(r"^#+ (aspen .+)", reference, re.MULTILINE)
    options = re.findall(r"^  (--[\w-]+)", reference, re.MULTILINE)
    assert [name for name in {*commands, *options} if name not in manual.stdout] == []


def test_manual_page_describes_shared_options_once(manual):
    reference = (ROOT / "docs/reference/cli.md").read_text("utf-8")
    text = " ".join(manual.stdout.split())
    assert text.count("Print the result as one JSON document.") == 1
    expected = re.findall(r"\(#(?:common-options|aspen-zone-configure)\): (.*)\.", reference.replace("`", ""))
    assert expected
    assert re.findall(r"(?:Common options|Options as for aspen zone configure): (.*?)\.", text) == expected
    assert text.count("This command doesn't take") == reference.count("This command doesn't take") > 0


def test_manual_page_lists_exit_codes(manual):
    assert re.search(r"^ +3 +Not found\.$", manual.stdout, re.MULTILINE)


def test_bash_completes(share):
    script = (
        'source $0; COMP_WORDS=(aspen kv lea); COMP_CWORD=2; _aspen_completion aspen; echo "${COMPREPLY[@]}"'
    )
    assert run("bash", "-c", script, share / "bash-completion/completions/aspen").stdout == "lease\n"


def test_zsh_completes_at_the_first_tab(share):
    terminal = run("zsh", "--no-rcs", "-c", ZSH_SESSION, "zsh", share / "zsh/site-functions").stdout
    assert "Usage: aspen kv lease" in terminal


def test_fish_completes(share):
    script = f"source {share}/fish/vendor_completions.d/aspen.fish; complete --do-complete 'aspen kv lea'"
    assert run("fish", "--no-config", "--command", script).stdout.startswith("lease\t")


def test_uninstall_removes_the_help(share):
    make("uninstall", f"DESTDIR={share.parents[2]}").check_returncode()
    assert [path for path in share.rglob("*") if not path.is_dir()] == []
