"""Checks JavaScript with ESLint and `tsc --checkJs`, except for the modules that unchecked.txt lists.

    python scripts/javascript/lint.py [CHECKOUT]

Types are written as JSDoc comments, so the dashboard still needs no build step.
"""

import re
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
PACKAGES = HERE / "node_modules"
FOLDERS = ("aspen", "bench", "deploy", "docs", "examples", "scripts", "tests")
SUFFIXES = (".js", ".mjs", ".cjs")
TSC_OPTIONS = (
    "--allowJs --checkJs --noEmit --strict --skipLibCheck --pretty false "
    "--target es2023 --module preserve --moduleDetection force --lib es2023,dom,dom.iterable --types node"
)


def find_modules(checkout: Path) -> set[str]:
    return {
        path.relative_to(checkout).as_posix()
        for folder in FOLDERS
        for path in (checkout / folder).rglob("*.*js")
        if path.suffix in SUFFIXES and "node_modules" not in path.parts
    }


def run(tool: str, arguments: list[str], checkout: Path) -> subprocess.CompletedProcess[str]:
    command = [str(PACKAGES / ".bin" / tool), *arguments]
    return subprocess.run(command, cwd=checkout, stdout=subprocess.PIPE, text=True)  # noqa: S603


def lint_errors(modules: list[str], checkout: Path) -> list[str]:
    options = ["--config", str(HERE / "eslint.config.mjs"), "--max-warnings", "0"]
    done = run("eslint", [*options, *modules], checkout)
    return [done.stdout or "ESLint failed."] if done.returncode else []


def type_errors(modules: list[str], unchecked: set[str], checkout: Path) -> list[str]:
    """tsc also checks every module that these import, so drop what it reports about the unchecked ones."""
    done = run("tsc", [*TSC_OPTIONS.split(), "--typeRoots", str(PACKAGES / "@types"), *modules], checkout)
    errors = re.findall(r"^\S.*(?:\n .*)*", done.stdout, re.MULTILINE)  # further lines are indented
    if done.returncode and not errors:
        return ["tsc failed."]
    return [error for error in errors if error.partition("(")[0] not in unchecked]


def main(checkout: Path) -> int:
    lines = (HERE / "unchecked.txt").read_text("utf-8").splitlines()
    unchecked = {line for line in lines if not line.startswith("#")}
    modules = sorted(find_modules(checkout) - unchecked)
    errors = lint_errors(modules, checkout) + type_errors(modules, unchecked, checkout)
    print("\n".join(errors) or f"ESLint and tsc found no errors. Modules checked: {len(modules)}.")
    return int(bool(errors))


if __name__ == "__main__":
    raise SystemExit(main(Path(sys.argv[1]) if sys.argv[1:] else HERE.parents[1]))
