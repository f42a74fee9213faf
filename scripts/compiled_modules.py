"""A hatchling build hook that compiles the modules listed in pyproject.toml with mypyc.

The wheel contains both the source and the compiled extension of each module, and Python imports the
extension. Editable installs are not compiled. Without a C compiler, the wheel contains only the source, which
`aspen version` reports.
"""

from __future__ import annotations

import os
import shlex
import shutil
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

BUILD_TOOLS = ["mypy>=2.5,<3", "setuptools>=84"]
TYPED_DEPENDENCIES = ("msgspec", "pynacl", "structlog")
"""Runtime dependencies that mypyc needs at build time, because compiled classes inherit from them."""


def has_compiler() -> bool:
    """Return True if this machine has a C compiler and the headers of this Python."""
    command = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    has_headers = Path(sysconfig.get_path("include"), "Python.h").exists()
    return has_headers and shutil.which(shlex.split(command)[0]) is not None


def compile_groups(groups: dict[str, list[str]], hot: list[str], folder: Path) -> dict[str, str]:
    """Compile each group of source files into one library, reusing any earlier results in `folder`.

    `groups` maps library names to source files, and `hot` names those that are optimized further. The result
    maps each built file to its path in the wheel.
    """
    from setuptools import Distribution  # must come first, because mypyc needs setuptools' distutils

    from mypyc.build import mypycify  # isort: skip

    files = [file for group in groups.values() for file in group]
    # `make lint` does the type checking. Here, imports may be missing from the build environment.
    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent"]
    extensions = mypycify(
        [*options, f"--cache-dir={folder / 'mypy'}", *files],
        opt_level="1",
        debug_level="0",
        separate=[(group, name) for name, group in groups.items()],
        target_dir=str(folder / "c"),
    )
    for extension in extensions:
        if extension.name.removesuffix("__mypyc") in hot:
            extension.extra_compile_args = [*extension.extra_compile_args, "-O2"]
    build = Distribution({"ext_modules": extensions}).get_command_obj("build_ext")
    modules = folder / "modules"
    build.build_lib = str(modules)
    build.build_temp = str(folder / "objects")
    build.parallel = os.cpu_count()
    build.ensure_finalized()
    build.run()
    return {module: str(Path(module).relative_to(modules)) for module in build.get_outputs()}


class CompiledModules(BuildHookInterface):
    def dependencies(self) -> list[str]:
        if not has_compiler():
            return []
        dependencies = self.metadata.core.dependencies
        return [*BUILD_TOOLS, *(name for name in dependencies if name.startswith(TYPED_DEPENDENCIES))]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        if not has_compiler():
            self.app.display_warning("No C compiler found for this Python; building a pure-Python wheel.")
            return
        self.app.display_info("Compiling Aspen's modules. This takes about three minutes on two cores.")
        # pip builds the wheel twice, the first time only for its metadata. Its build tracker directory lasts
        # for both builds and is then removed by pip, so it can serve as a cache.
        cache_dir = os.environ.get("ASPEN_COMPILED_FOLDER") or os.environ.get("PIP_BUILD_TRACKER")
        folder = Path(cache_dir or tempfile.mkdtemp(prefix="aspen-compiled-"))
        self._temporary = None if cache_dir else folder
        try:
            groups, hot = self.config["groups"], self.config["hot"]
            build_data["force_include"] |= compile_groups(groups, hot, folder.resolve())
        except (Exception, SystemExit) as error:
            self._clean()
            self.app.abort(
                f"Compilation failed: {error!r}. Set HATCH_BUILD_NO_HOOKS=true to build a pure-Python wheel."
            )
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._clean()

    def _clean(self) -> None:
        if (folder := getattr(self, "_temporary", None)) is not None:
            shutil.rmtree(folder)
