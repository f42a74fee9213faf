#!/usr/bin/env bash
# Installs conda-forge's builds of Python, which lack some names that Debian's build has. It needs micromamba.
#
#   install-python.sh newest|all|VERSION    the versions are those in the classifiers of pyproject.toml
#
# Each Python goes to build/pythons/VERSION/conda. The environment `venv` beside it runs this checkout with the pinned
# dependencies, as `make run` does. build/pythons/newest is a link to the newest version.
set -euo pipefail
cd "$(dirname "$0")/.."

mapfile -t supported < <(sed -n 's/.*"Programming Language :: Python :: \(3\.[0-9]*\)".*/\1/p' pyproject.toml)
newest=${supported[-1]}

if [[ $* == newest ]]; then
  versions=("$newest")
elif [[ $* == all ]]; then
  versions=("${supported[@]}")
elif [[ $# == 1 && " ${supported[*]} " == *" $1 "* ]]; then
  versions=("$1")
else
  echo "Usage: $0 newest|all|VERSION. The versions are: ${supported[*]}" >&2
  exit 2
fi

for version in "${versions[@]}"; do
  folder=$PWD/build/pythons/$version
  if [[ ! -e $folder/conda/.installed ]]; then
    command -v micromamba >/dev/null || { echo "Install micromamba, which provides Python $version." >&2; exit 1; }
    echo "Installing conda-forge's Python $version."
    rm -rf "$folder"
    micromamba create --quiet --yes --prefix "$folder/conda" --override-channels --channel conda-forge "python=$version"
    touch "$folder/conda/.installed"
  fi
  MAKEFLAGS= make --silent venv VENV="build/pythons/$version/venv" PYTHON="$folder/conda/bin/python"
  if [[ $version == "$newest" ]]; then
    ln --symbolic --force --no-dereference "$version" build/pythons/newest
  fi
done
