"""Checks that corruption is detected anywhere in a large backup.

    python -m bench.backup_damage FILE [--places 20]

This destroys `FILE`. It first flips and restores single bits, and then truncates the file repeatedly. Each
time, `aspen cluster verify` and `restore` must reject the backup and report the location of the damage: the
frame that contains the flipped bit, or the offset at which the file ends. `restore` must leave no files
behind. `python -m bench.backup --damage N` runs these checks as its last step.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from aspen.cluster.offline import BACKUP_READ_BYTES
from aspen.state.store.backup_format import Decoder

PLACES = 20
_PREAMBLE_BYTES = 10
_RANDOM_SEED = 0x5EED


@dataclass(frozen=True, slots=True)
class Frames:
    """The offsets of the frames in an intact backup, from the header to the trailer."""

    starts: list[int]
    size: int

    @classmethod
    def from_file(cls, file: Path) -> Frames:
        decoder = Decoder()
        starts = []
        with file.open("rb") as source:
            while data := source.read(BACKUP_READ_BYTES):
                for read in decoder.feed(data):
                    starts.append(read.offset)
                    trailer = decoder.offset
        decoder.finish()
        return cls([_PREAMBLE_BYTES, *starts, trailer], decoder.offset)

    def locate(self, byte: int) -> tuple[int, str]:
        """Return the offset and the name of the frame that contains this byte."""
        number = max((n for n, start in enumerate(self.starts) if start <= byte), default=-1)
        if number <= 0:
            return (self.starts[0], "header") if number == 0 else (0, "")
        name = "trailer" if number == len(self.starts) - 1 else f"chunk {number}"
        return self.starts[number], name


def rejection_messages(file: Path, folder: Path) -> list[str]:
    """Return the error messages of `verify` and `restore`, and check that `restore` left no files behind."""
    target = folder / "restored"
    messages = []
    restore = ["restore", str(file), "--data-dir", str(target), "--node-id", "1"]
    for arguments in (["verify", str(file)], restore):
        command = [sys.executable, "-P", "-m", "aspen.cli.main", "cluster", *arguments]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 1, f"exit {result.returncode}: {result.stdout}{result.stderr}"
        messages.append(result.stderr.strip())
    assert not target.exists(), sorted(target.iterdir())
    return messages


def check_flips(file: Path, frames: Frames, folder: Path, places: int) -> Iterator[str]:
    """Divide the file into equal sections, and flip one random bit in each section in turn."""
    rng = random.Random(_RANDOM_SEED)
    for section in range(places):
        byte = rng.randrange(frames.size * section // places, frames.size * (section + 1) // places)
        start, name = frames.locate(byte)
        with _flipped(file, byte, 1 << rng.randrange(8)):
            for text in rejection_messages(file, folder):
                assert name in text, (byte, name, text)
                assert f"at byte {start}:" in text, (byte, start, text)
        yield f"byte {byte} of {name} flipped: {text}"


def check_cuts(file: Path, frames: Frames, folder: Path, places: int) -> Iterator[str]:
    """Truncate the file repeatedly. Every fourth cut is at a frame boundary."""
    for section in range(places, 0, -1):
        byte = frames.size * section // places - 1
        if section % 4 == 0:
            byte = frames.locate(byte)[0]
        os.truncate(file, byte)
        start, name = frames.locate(byte)
        for text in rejection_messages(file, folder):
            assert f"at byte {byte}: the file is truncated" in text, (byte, text)
            assert name in text, (byte, name, text)
            assert f"which begins at {start}" in text, (byte, start, text)
        yield f"cut at byte {byte} in {name}: {text}"


@contextlib.contextmanager
def _flipped(file: Path, byte: int, bit: int) -> Iterator[None]:
    def flip() -> None:
        with file.open("r+b") as opened:
            opened.seek(byte)
            (value,) = opened.read(1)
            opened.seek(byte)
            opened.write(bytes([value ^ bit]))

    flip()
    yield
    flip()


def bench(file: Path, name: str, places: int = PLACES, verbose: bool = False) -> None:
    """Run all checks. This destroys the file."""
    frames = Frames.from_file(file)
    for kind, check in (("flips", check_flips), ("cuts", check_cuts)):
        start_s = time.perf_counter()
        count = 0
        with tempfile.TemporaryDirectory(prefix="aspen-damage-", dir=file.parent) as folder:
            for line in check(file, frames, Path(folder), places):
                count += 1
                if verbose:
                    print(line, flush=True)
        seconds = time.perf_counter() - start_s
        print(
            f"bench: {name}_{kind}_refused aspen={count} of {places} "
            f"({len(frames.starts)} frames, {frames.size} bytes; verify and restore, {seconds:.0f} s)",
            flush=True,
        )


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.backup_damage",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("file", type=Path)
    parser.add_argument("--places", type=int, default=PLACES)
    options = parser.parse_args()
    bench(options.file, "backup", options.places, verbose=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
