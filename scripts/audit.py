"""Looks up the dependencies in constraints.txt in a database of known vulnerabilities, with pip-audit.

The Debian package, the image and `make install` use these versions. The exit code is 1 if any has a known
vulnerability or couldn't be looked up. If the database is out of reach altogether, the script prints a line
that starts with "NOT CHECKED", which the results of `make test-search` repeat.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

CONSTRAINTS = Path(__file__).parents[1] / "constraints.txt"
KNOWN_TO_BE_VULNERABLE = "jinja2==2.10"
"""A mirror of the package index may answer without the advisories, which would look like a clean result."""
TIMEOUT_S = 600


class DatabaseUnreachable(Exception):
    pass


def look_up(requirements: str) -> list[dict[str, Any]]:
    """Return pip-audit's report on each package. Nothing is downloaded or installed."""
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(requirements)
        file.flush()
        options = ["--no-deps", "--disable-pip", "--format", "json", "--progress-spinner", "off"]
        command = [sys.executable, "-m", "pip_audit", *options, "--requirement", file.name]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)  # noqa: S603
        except subprocess.TimeoutExpired:
            raise DatabaseUnreachable(f"no answer within {TIMEOUT_S} seconds") from None
    if not done.stdout:
        raise DatabaseUnreachable(done.stderr.strip().rpartition("\n")[2])
    return json.loads(done.stdout)["dependencies"]


def problems_of(package: dict[str, Any]) -> list[str]:
    if reason := package.get("skip_reason"):
        return [f"{package['name']} couldn't be looked up: {reason}"]
    return [
        f"{package['name']} {package['version']}: {advisory['id']}, "
        f"fixed in {', '.join(advisory['fix_versions']) or 'no version yet'}"
        for advisory in package["vulns"]
    ]


def main() -> int:
    try:
        if not any(package.get("vulns") for package in look_up(KNOWN_TO_BE_VULNERABLE)):
            raise DatabaseUnreachable(f"the index has no advisory even for {KNOWN_TO_BE_VULNERABLE}")
        packages = look_up(CONSTRAINTS.read_text("utf-8"))
    except DatabaseUnreachable as error:
        print(f"NOT CHECKED: the vulnerability database can't be reached ({error}).")
        return 1
    problems = [problem for package in packages for problem in problems_of(package)]
    print("\n".join(problems) or f"None of the {len(packages)} packages has a known vulnerability.")
    return int(bool(problems))


if __name__ == "__main__":
    raise SystemExit(main())
