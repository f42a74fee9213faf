"""Derives the Debian package's metadata from its contents. The Python in the package runs this script.

metadata.py version                 print the version of the Debian package, given SOURCE_DATE_EPOCH
metadata.py copyright CONDA_META    print its copyright file, given micromamba's records of that Python
"""

import json
import os
import platform
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from importlib.metadata import Distribution, PackagePath, distribution, distributions
from pathlib import Path
from typing import Any, Final

ASPEN: Final = "aspen-dns"

INTRODUCTION: Final = """\
Aspen

Copyright: the Aspen contributors
License: Apache-2.0
The full text of this license is in /usr/share/common-licenses/Apache-2.0.

This package also contains the software listed below: first Python and the C
libraries that it needs, as built by conda-forge, and then Python packages.
The license files of the latter are installed with them. The paths of those
files are relative to /usr/lib/aspen/lib/python3.*/site-packages."""

COMMON_LICENSES: Final = {
    "Apache-2.0": r"Apache License\s+Version 2\.0, January 2004",
    "LGPL-2.1": r"GNU LESSER GENERAL PUBLIC LICENSE\s+Version 2\.1",
}
"""Recognizes the licenses whose text must be referenced instead of quoted (Debian Policy §12.5)."""

UNDECLARED_LIBRARIES: Final = {
    ASPEN: [
        "the mypyc runtime: MIT and PSF-2.0; Copyright Jukka Lehtosalo and contributors, Dropbox, Inc., "
        "and the Python Software Foundation"
    ],
    "cffi": ["libffi: MIT; Copyright Anthony Green, Red Hat, Inc. and others"],
    "cryptography": ["OpenSSL: Apache-2.0; Copyright The OpenSSL Project Authors"],
    "openssl": ["libssl and libcrypto: Apache-2.0; Copyright The OpenSSL Project Authors"],
    "pylsqpack": [
        "ls-qpack: MIT; Copyright LiteSpeed Technologies Inc",
        "xxHash: BSD-2-Clause; Copyright Yann Collet",
    ],
    "python": [
        "mimalloc: MIT; Copyright Microsoft Corporation, Daan Leijen",
        "HACL*: MIT; Copyright INRIA, CMU, Microsoft Corporation and the HACL* contributors",
        "SipHash: MIT; Copyright Marek Majkowski",
        "parts of uvloop: MIT; Copyright MagicStack Inc.",
        "the Mersenne Twister: BSD-3-Clause; Copyright Makoto Matsumoto and Takuji Nishimura",
        "dtoa: a permissive license; Copyright Lucent Technologies",
        "the Unicode Character Database: Unicode-3.0; Copyright Unicode, Inc.",
        'the other software in "Licenses and Acknowledgements for Incorporated Software", '
        "at https://docs.python.org/3/license.html",
    ],
    "uvloop": [
        "libuv: MIT, with parts under BSD-2-Clause and ISC; Copyright libuv project contributors, "
        "Joyent, Inc. and other Node contributors, Niels Provos, and Internet Systems Consortium, Inc."
    ],
}
"""Statically linked libraries whose licenses are missing from the metadata of their packages."""

LICENSE_FILE: Final = re.compile(r"(LICEN[CS]E|COPYING|NOTICE)(?!.*\.pyc?$)", re.IGNORECASE)
WIDTH: Final = 79


def debian_version(version: str, release: str, committed_s: int) -> str:
    """Convert a Python version to the Debian version of its package for a release, such as `debian12`.

    A pre-release needs a tilde to sort before its release. Hashes have no order, so the time of the commit
    goes before the hash. The revision names the operating system's release, so that a package for a newer
    one, which has newer libraries, counts as an upgrade.
    """
    public, _, local = version.partition("+")
    public = re.sub(r"(?<=\d)(a|b|rc)(?=\d)", r"~\1", public)
    public = public.replace(".dev", "~~dev")
    commit = f"+{datetime.fromtimestamp(committed_s, UTC):%Y%m%d%H%M%S}.{local}" if local else ""
    return f"{public}{commit}-1~{release}"


def bundled_conda_packages(records: Path, prefix: Path) -> list[dict[str, Any]]:
    """Return the records of the conda packages of which any file remains in the prefix."""
    installed = [json.loads(file.read_bytes()) for file in sorted(records.glob("*.json"))]
    return [
        record
        for record in installed
        if any((prefix / file).is_file(follow_symlinks=False) for file in record["files"])
    ]


def copyright_file(packages: list[Distribution], conda_packages: Iterable[dict[str, Any]] = ()) -> str:
    sections = [INTRODUCTION]
    sections += ["\n".join(_describe_conda_package(record)) for record in conda_packages]
    for package in sorted(packages, key=lambda package: package.name.lower()):
        sections.append("\n".join(_describe(package)))
    return f"\n\n{'=' * WIDTH}\n".join(sections) + "\n"


def _describe_conda_package(record: dict[str, Any]) -> Iterator[str]:
    name = record["name"]
    # License files aren't installed. They stay in micromamba's cache.
    folder = Path(record["extracted_package_dir"], "info/licenses")
    license_files = sorted(file for file in folder.rglob("*") if file.is_file())
    if not license_files:
        raise SystemExit(f"{name} has no license file, so it can't be included in the package.")
    yield f"{name} {record['version']}"
    yield ""
    yield _wrap(f"License: {record['license']}")
    for library in UNDECLARED_LIBRARIES.get(name, ()):
        yield _wrap(f"Includes {library}")
    for file in license_files:
        yield ""
        yield textwrap.indent(_license_text(file.read_text("utf-8")), "  ")


def _describe(package: Distribution) -> Iterator[str]:
    files = package.files or []
    license_files = [file for file in files if LICENSE_FILE.match(file.name)]
    if not license_files:
        raise SystemExit(f"{package.name} has no license file, so it can't be included in the package.")
    metadata = package.metadata
    yield f"{package.name} {package.version}"
    yield ""
    if authors := metadata.get("Author") or metadata.get("Author-email"):
        yield _wrap(f"Authors: {authors}")
    if license_name := _license_name(package):
        yield _wrap(f"License: {license_name}")
    for library in sorted({*UNDECLARED_LIBRARIES.get(package.name, ()), *_declared_libraries(files)}):
        yield _wrap(f"Includes {library}")
    for file in license_files:
        yield ""
        yield f"{file}:"
        yield textwrap.indent(_license_text(file.read_text()), "  ")


def _license_name(package: Distribution) -> str:
    """Return the declared license. Packages use one of three fields, from the newest to the oldest."""
    metadata = package.metadata
    if name := metadata.get("License-Expression") or metadata.get("License"):
        return name.splitlines()[0]
    classifiers = [text for text in metadata.get_all("Classifier", []) if text.startswith("License ::")]
    return ", ".join(text.rpartition(" :: ")[2] for text in classifiers)


def _declared_libraries(files: list[PackagePath]) -> Iterator[str]:
    """Describe the libraries in a wheel's software bills of materials (PEP 770), such as Rust crates."""
    for file in files:
        if file.parent.name == "sboms" and file.suffix == ".json":
            for component in json.loads(file.read_text()).get("components", ()):
                if licenses := component.get("licenses"):
                    names = " AND ".join(map(_cyclonedx_license, licenses))
                    authors = f"; by {component['author']}" if "author" in component else ""
                    yield f"{component['name']} {component['version']}: {names}{authors}"


def _cyclonedx_license(entry: dict[str, Any]) -> str:
    return entry.get("expression") or entry["license"].get("id") or entry["license"]["name"]


def _license_text(text: str) -> str:
    """Return the text of a license file. A common license is replaced by a reference to Debian's copy."""
    for name, pattern in COMMON_LICENSES.items():
        if re.search(pattern, text):
            # These are the file's own notices. The license's template has a placeholder instead of a year.
            notices = re.findall(
                r"^\s*(Copyright (?:\([cC]\) )?\d{4}(?!.*Free Software).*)", text, re.MULTILINE
            )
            return "\n".join([*notices, f"See /usr/share/common-licenses/{name}."])
    return text.strip("\n").rstrip()


def _wrap(text: str) -> str:
    return textwrap.fill(text, WIDTH, subsequent_indent="  ", break_on_hyphens=False)


def main(command: str, *arguments: str) -> None:
    if command == "version":
        system = platform.freedesktop_os_release()
        # Debian testing and unstable have no VERSION_ID.
        release = system["ID"] + system.get("VERSION_ID", "")
        print(debian_version(distribution(ASPEN).version, release, int(os.environ["SOURCE_DATE_EPOCH"])))
    elif command == "copyright":
        conda_packages = bundled_conda_packages(Path(*arguments), Path(sys.prefix))
        sys.stdout.buffer.write(copyright_file(list(distributions()), conda_packages).encode())
    else:
        raise SystemExit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])
