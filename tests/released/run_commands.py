"""Runs commands of whichever Aspen is on the path, in one process, because imports dominate their cost.

Standard input is a JSON list of argument lists. Standard output is a list with the exit code, standard output
and standard error of each command.
"""

import io
import json
import sys
from contextlib import redirect_stderr, redirect_stdout

from aspen.cli.main import main


def run(arguments: list[str]) -> tuple[int, str, str]:
    sys.argv = ["aspen", *arguments]
    stdout, stderr = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
    code = 0
    with redirect_stdout(stdout), redirect_stderr(stderr):
        try:
            main()
        except SystemExit as ended:
            code = ended.code or 0
    return code, stdout.buffer.getvalue().decode(), stderr.buffer.getvalue().decode()


if __name__ == "__main__":
    json.dump([run(arguments) for arguments in json.load(sys.stdin)], sys.stdout)
