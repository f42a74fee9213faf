#!/usr/bin/env bash
# Installs Aspen as users do, to test and measure that: `install-wheel.sh PYTHON FOLDER` builds the wheel in a clean
# environment, and installs it in FOLDER with the newest versions that pyproject.toml allows. Only the tools of the tests
# are those of constraints.txt.
set -euo pipefail

python=$1 folder=$2
cd "$(dirname "$0")/.."
unset PIP_CONSTRAINT PIP_BUILD_CONSTRAINT HATCH_BUILD_NO_HOOKS
export PIP_DISABLE_PIP_VERSION_CHECK=1 ASPEN_COMPILED_FOLDER=$PWD/build/compiled

rm -rf "$folder" build/wheel
"$python" -m venv "$folder"
echo "Building the wheel that users install; the first time this takes two minutes."
"$folder/bin/pip" wheel --quiet --no-deps --wheel-dir build/wheel .
wheel=$(echo "$PWD"/build/wheel/*.whl)
"$folder/bin/pip" install --quiet "$wheel[acme]"
"$folder/bin/pip" freeze --all --exclude aspen-dns >build/wheel/newest.txt
names=$(sed 's/==.*//; s/[-_.]/[-_.]/g' build/wheel/newest.txt | paste -sd '|')
grep -viE "^($names)==" constraints.txt >build/wheel/tools.txt
"$folder/bin/pip" install --quiet --no-compile --constraint build/wheel/newest.txt --constraint build/wheel/tools.txt "$wheel[test]"

# Tests and benchmarks import each other from the checkout. Aspen itself is found before it.
echo "$PWD" >"$(echo "$folder"/lib/python3*/site-packages)/checkout.pth"
said=$(cd / && "$folder/bin/python" -c 'import aspen.build; print(aspen.build.__file__, aspen.build.describe())')
echo "$said"
if [[ $said != "$folder"/* || $said == *Without* ]]; then
  echo "That isn't the wheel with its compiled modules."
  exit 1
fi
