"""Runs a command as `nobody` or another user, with 1,024 open files and no capabilities. It needs root.

    unprivileged.py [--uid UID] [--home FOLDER] COMMAND…

The user is given FOLDER, with its contents. Without that option, the home is temporary.

The checkout, this Python and the home may be below a folder that only root can enter, such as /root. In a
private mount namespace, such a folder is covered by an open one, which has only the entries that are needed.
No permission changes outside the home.
"""

import argparse
import ctypes
import os
import pwd
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
NOBODY = pwd.getpwnam("nobody").pw_uid
OPEN_FILES = 1_024
DROP_PRIVILEGES = (
    *("prlimit", f"--nofile={OPEN_FILES}:{OPEN_FILES}"),
    *(
        "setpriv",
        "--clear-groups",
        "--inh-caps=-all",
        "--bounding-set=-all",
        "--no-new-privs",
        "--pdeathsig=keep",
    ),
)

_ROOTS_VARIABLES = "XDG_", "TMPDIR", "USER", "LOGNAME"
_CLONE_NEWNS = 0x2_0000


def enter_private_mounts() -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)


def make_reachable(needed: list[Path], uid: int) -> None:
    """Cover each closed folder on the way to the needed ones, starting with the outermost."""
    for folder in sorted({folder for path in needed for folder in (path, *path.parents)}):
        status = folder.stat()
        if status.st_mode & stat.S_IXOTH or status.st_uid == uid:
            continue
        if folder in needed:
            cover(folder, list(folder.iterdir()))
        else:
            cover(folder, sorted(path for path in needed if folder in path.parents))


def cover(folder: Path, kept: list[Path]) -> None:
    """Mount an open file system over a folder, and mount the kept paths at their places in it."""
    descriptors = {path: os.open(path, os.O_PATH) for path in kept if path.exists()}
    subprocess.run(["mount", "--types", "tmpfs", "--options", "mode=755", "tmpfs", folder], check=True)
    for path, descriptor in descriptors.items():
        original = Path(f"/proc/self/fd/{descriptor}")
        if original.is_dir():
            path.mkdir(parents=True, exist_ok=True)
        else:
            path.touch()
        subprocess.run(
            ["mount", "--no-canonicalize", "--rbind", original, path], pass_fds=[descriptor], check=True
        )
        os.close(descriptor)


def prepare(home: Path, uid: int) -> dict[str, str]:
    """Give the user its home and a way to the code, and return its environment."""
    os.umask(0o022)
    (home / ".gitconfig").write_text(f"[safe]\ndirectory = {REPOSITORY}\ndirectory = {REPOSITORY}/.git\n")
    for path in (home, *home.rglob("*")):
        os.lchown(path, uid, uid)
    enter_private_mounts()
    make_reachable([Path(path).resolve() for path in (REPOSITORY, sys.prefix, sys.base_prefix, home)], uid)
    os.chdir(REPOSITORY)
    inherited = {name: text for name, text in os.environ.items() if not name.startswith(_ROOTS_VARIABLES)}
    return inherited | {
        "HOME": str(home),
        "HYPOTHESIS_STORAGE_DIRECTORY": str(home / ".hypothesis"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description="Run a command without privileges.")
    parser.add_argument("--uid", type=int, default=NOBODY)
    parser.add_argument("--home", type=Path)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("only root can run a command as another user")
    if options.home is None:
        with tempfile.TemporaryDirectory(prefix="aspen-home-") as home:
            sys.exit(subprocess.call([sys.executable, __file__, "--home", home, *sys.argv[1:]]))
    environment = prepare(options.home.resolve(), options.uid)
    command = [*DROP_PRIVILEGES, f"--reuid={options.uid}", f"--regid={options.uid}", *options.command]
    os.execvpe(command[0], command, environment)


if __name__ == "__main__":
    main()
