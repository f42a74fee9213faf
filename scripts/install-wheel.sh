#!/usr/bin/env bash
# Installs Aspen the way users do, for tests and benchmarks. It builds the wheel in a clean environment and installs it
# with the newest dependencies that pyproject.toml allows. constraints.txt pins only the build and test tools, unless
# PINNED=1 is set.
#
#   install-wheel.sh PYTHON FOLDER    creates a virtual environment in FOLDER
#
# The wheel goes to build/wheel, and the compiler's cache to build/compiled. WHEEL_FILE names a wheel to install instead.
set -euo pipefail

python=$1
folder=$2
cd "$(dirname "$0")/.."
build=$PWD/build
unset PIP_CONSTRAINT PIP_BUILD_CONSTRAINT HATCH_BUILD_NO_HOOKS
export PIP_DISABLE_PIP_VERSION_CHECK=1 ASPEN_COMPILED_FOLDER=${ASPEN_COMPILED_FOLDER:-$build/compiled}

rm -rf "$folder"
"$python" -m venv "$folder"
if [[ -z ${WHEEL_FILE:-} ]]; then
  echo "Building the wheel. The first build takes about three minutes."
  rm -rf "$build/wheel"
  # Compile with the same mypyc as `make install`, `make deb` and the Dockerfile. Older versions of pip take the build's
  # constraints from the first variable, and newer ones from the second.
  PIP_CONSTRAINT=$PWD/constraints.txt PIP_BUILD_CONSTRAINT=$PWD/constraints.txt \
    "$folder/bin/pip" wheel --quiet --no-deps --wheel-dir "$build/wheel" .
fi
wheel=${WHEEL_FILE:-$(echo "$build"/wheel/*.whl)}
"$folder/bin/pip" install --quiet ${PINNED:+--constraint constraints.txt} "$wheel[acme,notifications]"
"$folder/bin/pip" freeze --all --exclude aspen-dns >"$folder/newest.txt"
names=$(sed 's/==.*//; s/[-_.]/[-_.]/g' "$folder/newest.txt" | paste -sd '|')
grep -viE "^($names)==" constraints.txt >"$folder/tools.txt"
"$folder/bin/pip" install --quiet --no-compile --constraint "$folder/newest.txt" --constraint "$folder/tools.txt" \
  "$wheel[test]"

# Put the checkout on the path so that tests and benchmarks can import each other. The installed Aspen takes precedence.
echo "$PWD" >"$(echo "$folder"/lib/python3*/site-packages)/checkout.pth"
build_info=$(cd / && "$folder/bin/python" -c 'import aspen.build; print(aspen.build.__file__, aspen.build.describe())')
echo "$build_info"
if [[ $build_info != "$folder"/* || $build_info == *Without* ]]; then
  echo "Error: the imported package is not the compiled wheel."
  exit 1
fi
