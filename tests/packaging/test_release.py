"""Checks how `make release` refuses to start, and the files that it has built for the nightly tier."""

import json
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.support import REPOSITORY
from tests.support.programs import needs

pytestmark = needs("git")

DIST = REPOSITORY / "dist"


def git(folder: Path, *arguments: str) -> str:
    author = ["-c", "user.name=Test", "-c", "user.email=test@example.org"]
    return subprocess.check_output(["git", *author, *arguments], cwd=folder, text=True)


@pytest.fixture
def checkout(tmp_path) -> Path:
    """Return a repository that is at a release, and has a `docker` that finds no daemon."""
    folder = tmp_path / "checkout"
    (folder / "scripts").mkdir(parents=True)
    (folder / "aspen").mkdir()
    shutil.copy(REPOSITORY / "scripts/release.sh", folder / "scripts")
    shutil.copy(REPOSITORY / ".python-version", folder)
    (folder / "aspen/build.py").write_text("print('1.0.0')\n")
    (folder / "docker").symlink_to(shutil.which("false"))
    git(folder, "init", "--quiet")
    git(folder, "add", ".")
    git(folder, "commit", "--quiet", "--message", "Release 1.0.0")
    return folder


def refusal(checkout: Path, python: str = sys.executable) -> str:
    variables = {"PATH": f"{checkout}:{os.environ['PATH']}", "PYTHON": python}
    result = subprocess.run([checkout / "scripts/release.sh"], env=variables, capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (1, "")
    assert not (checkout / "build").exists()
    return result.stderr


def test_all_problems_are_reported_at_once(checkout):
    shutil.rmtree(checkout / ".git")
    message = refusal(checkout)
    assert "git can't read a checkout" in message
    assert "`docker info` fails" in message


def test_python_must_be_that_of_the_image(checkout):
    assert "needs Python" not in refusal(checkout)
    assert "needs Python 3.15" in refusal(checkout, python="false")


def test_release_must_be_committed(checkout):
    assert "uncommitted changes" not in refusal(checkout)
    (checkout / "aspen/build.py").write_text("print('1.0.1')\n")
    assert "uncommitted changes" in refusal(checkout)


@pytest.mark.nightly
def test_checksums_cover_the_four_files():
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=DIST, text=True)
    assert checked.count(": OK\n") == 4


@pytest.mark.nightly
def test_source_archive_has_exactly_the_tracked_files():
    (file,) = DIST.glob("aspen_dns-*.tar.gz")
    with tarfile.open(file) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert names == {"PKG-INFO", *git(REPOSITORY, "ls-files").splitlines()}


@pytest.mark.nightly
def test_image_has_the_compiled_wheel():
    (wheel_file,) = DIST.glob("*.whl")
    (image_file,) = DIST.glob("aspen-image-*.tar.gz")
    version = wheel_file.name.split("-")[1]
    with ZipFile(wheel_file) as wheel, tarfile.open(image_file) as image:
        (manifest,) = json.load(image.extractfile("manifest.json"))
        assert manifest["RepoTags"] == [f"aspen:{version.replace('+', '-')}"]
        (library,) = (name for name in wheel.namelist() if name.startswith("aspen_dns__mypyc"))
        with tarfile.open(fileobj=image.extractfile(manifest["Layers"][-2])) as program:
            installed = program.extractfile(f"usr/local/lib/aspen/lib/python3.15/site-packages/{library}")
            assert installed.read() == wheel.read(library)
