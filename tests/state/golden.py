"""Generate the digests in `golden_digests.txt`, for the named logs or for all logs.

    python tests/state/golden.py [NAME ...]

The working tree writes each log. The release that the file names for it is checked out from git, applies the
log and computes the digests. For a new log, that is the earliest release with the level that it requires.
Every later release must agree, so running this script can't hide a change to `apply`. A log that uses an
unreleased feature level gets its digests from the working tree.
"""

import os
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from tests.support import SUPPORT
from tests.support.releases import RELEASES, Release, extract, releases_with
from tests.support.state.golden_log import WORKLOADS, Digests, Log

FOLDER = Path(__file__).parent
DIGESTS = FOLDER / "golden_digests.txt"
HEADING = "# Made by golden.py: log, release, digests of commands, states and results, command tags.\n"
UNRELEASED = "unreleased"

for module in sorted(SUPPORT.glob("state/workloads_*.py")):
    import_module(f"tests.support.state.{module.stem}")


class Golden(NamedTuple):
    release: str
    digests: Digests


def read_digests() -> dict[str, Golden]:
    rows = [line.split() for line in DIGESTS.read_text().splitlines() if not line.startswith("#")]
    return {name: Golden(release, Digests(*digests)) for name, release, *digests in rows}


def write_digests(made: dict[str, Golden]) -> None:
    rows = [" ".join((name, each.release, *each.digests)) + "\n" for name, each in sorted(made.items())]
    DIGESTS.write_text(HEADING + "".join(rows))


def replay_with(release: Release, entries: Path) -> tuple[str, str]:
    """Replay a log with the code of a release, and return the digests of the states and results."""
    tree = entries.with_name(release.name)
    if not tree.exists():
        extract(release.commit, tree)
    command = [sys.executable, SUPPORT / "state/golden_replay.py", entries]
    printed = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(tree)}, text=True)
    states, results, source = printed.split(maxsplit=2)
    assert source.startswith(str(tree)), f"{source} ran instead of {release}"
    return states, results


def make(name: str, scratch: Path, recorded: Golden | None) -> Golden:
    entries = scratch / "entries"
    with entries.open("wb") as copy:
        log = Log(copy)
        WORKLOADS[name](log)
    own = log.finish()
    first = next((each for each in RELEASES if recorded and each.name == recorded.release), None)
    releases = releases_with(level=log.level if first is None else first.level)
    if not releases:
        return Golden(UNRELEASED, own)
    made = {release.name: replay_with(release, entries) for release in releases}
    if len(set(made.values())) > 1:
        sys.exit(f"The releases disagree about {name}: {made}")
    states, results = made[releases[0].name]
    return Golden(releases[0].name, own._replace(states=states, results=results))


def main(names: list[str]) -> None:
    if unknown := set(names) - set(WORKLOADS):
        sys.exit(f"There is no golden log {', '.join(unknown)}. These exist: {', '.join(WORKLOADS)}")
    made = {name: each for name, each in read_digests().items() if name in WORKLOADS}
    with tempfile.TemporaryDirectory() as scratch:
        for name in names or WORKLOADS:
            made[name] = make(name, Path(scratch), made.get(name))
            print(name, made[name].release)
            write_digests(made)


if __name__ == "__main__":
    main(sys.argv[1:])
