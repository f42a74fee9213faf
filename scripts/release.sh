#!/usr/bin/env bash
# Builds the files of a release in dist/. `make release` runs this script.
#
# The source archive is made from the files that git tracks, and everything else is made from that archive. Aspen is
# compiled only once: the Debian package and the image both contain the wheel. dist/ changes only if every step succeeds.
#
#   PYTHON             the interpreter, which must have the version in .python-version
#   PRIVATE_DOCKER=1   use the private Docker daemon of `make test-containers`, which pulls nothing from a registry
set -euo pipefail
umask 022
cd "$(dirname "$0")/.."

checkout=$PWD
work=$checkout/build/release
files=$work/files
unpacked=$work/unpacked
python_version=$(<.python-version)
python=${PYTHON:-python$python_version}
private_docker=${PRIVATE_DOCKER:-}

fail() {
  printf 'make release: %s\n' "$@" >&2
  exit 1
}

# The following three functions print a line for each problem that they find.

system_problems() {
  if ! grep -qsx VERSION_CODENAME=bookworm /etc/os-release; then
    echo "this system isn't Debian 12. The wheel must match the C library of the image."
    return
  fi
  local missing=()
  for package in build-essential debhelper git patchelf; do
    [[ $(dpkg-query --show --showformat='${db:Status-Status}' $package 2>/dev/null) == installed ]] || missing+=("$package")
  done
  ((${#missing[@]} == 0)) || echo "some build tools are missing. Install them with: apt-get install ${missing[*]}"
  command -v micromamba >/dev/null || echo "the Debian package needs micromamba."
  [[ $("$python" --version 2>&1) == "Python $python_version."* ]] ||
    echo "the wheel needs Python $python_version. Set PYTHON=…, or see docs/how-to/install.md for how to get it."
}

checkout_problems() {
  if [[ ! -e .git ]] || ! git rev-parse HEAD &>/dev/null; then
    echo "git can't read a checkout in $checkout. The version and the list of files come from git."
  elif [[ $("$python" aspen/build.py) != *+* ]] && ! git diff --quiet HEAD; then
    echo "this commit is a release, but there are uncommitted changes. See: git status"
  fi
}

docker_problems() {
  if [[ $private_docker ]]; then
    ((EUID == 0)) || echo "the private Docker daemon needs root."
  elif ! command -v docker >/dev/null; then
    echo "the image needs Docker. Install it, or add PRIVATE_DOCKER=1 to use a temporary daemon."
  elif ! docker info &>/dev/null; then
    echo "the image needs a Docker daemon, but \`docker info\` fails. Start one, or add PRIVATE_DOCKER=1 to use a temporary one."
  fi
}

install_tools() {
  "$python" -m venv "$work/tools"
  "$work/tools/bin/pip" install --quiet hatchling
  if [[ $private_docker ]]; then
    make venv
    scripts/container-programs.sh
  fi
}

build_source_archive() {
  # Hatchling would also pack untracked files, such as the secrets that Compose reads from deploy/docker/.env.
  mkdir "$work/tracked" "$unpacked"
  git ls-files -z | xargs -0 cp --parents --no-dereference --target-directory "$work/tracked"
  (cd "$work/tracked" && ASPEN_BUILD_VERSION=$version "$work/tools/bin/hatchling" build --target sdist --directory "$files")
  # The archive's timestamps are all the same, which could hide a change from the compiler's cache.
  tar --extract --touch --strip-components 1 --file "$files/aspen_dns-$version.tar.gz" --directory "$unpacked"
}

build_wheel() {
  ASPEN_COMPILED_FOLDER=$checkout/build/compiled "$work/tools/bin/pip" wheel --no-deps --wheel-dir "$files" "$unpacked"
  [[ -f $files/$wheel ]] || fail "the result isn't the compiled wheel $wheel. Check that the C compiler works."
}

build_debian_package() {
  DEBFULLNAME=${DEBFULLNAME:-$(git log -1 --format=%an)} DEBEMAIL=${DEBEMAIL:-$(git log -1 --format=%ae)} \
    WHEEL_FILE=$files/$wheel "$unpacked/deploy/debian/build.sh"
  mv "$unpacked"/dist/aspen_*.deb "$files"
}

build_image() {
  local archive
  archive=$files/aspen-image-$version-$(dpkg --print-architecture).tar
  cp "$files/$wheel" "$unpacked"
  # These commands are a script of their own, because the private daemon lasts for only one command.
  ${private_docker:+tests/support/containers/private-engines.sh --only-docker} bash -eux <<SCRIPT
cd ${unpacked@Q}
docker build --file deploy/docker/Dockerfile --build-arg PACKAGE=./$wheel --tag $image .
test "\$(docker run --rm --network none --entrypoint aspen $image version)" = "aspen $version"
docker save --output ${archive@Q} $image
SCRIPT
  chmod 644 "$archive"
  gzip --no-name "$archive"
}

write_checksums() {
  (cd "$files" && sha256sum aspen* >SHA256SUMS)
}

# step FUNCTION MESSAGE runs a function with its output in a log, and shows the end of that log if it fails.
step() {
  local log=build/release/$1.log status
  echo "[$((++steps_begun))/6] $2"
  # In a condition, bash would ignore the failures within the function.
  set +e
  (set -e && "$1") >"$log" 2>&1 </dev/null
  status=$?
  set -e
  if ((status != 0)); then
    tail -n 20 "$log" >&2
    fail "this step failed, and dist/ is unchanged. The whole log is $log."
  fi
}

mapfile -t problems < <(system_problems; checkout_problems; docker_problems)
((${#problems[@]} == 0)) || fail "${problems[@]}"

version=$("$python" aspen/build.py)
abi=cp${python_version/./}
wheel=aspen_dns-$version-$abi-$abi-linux_$(uname -m).whl
image=aspen:${version/+/-} # A tag can't contain a plus sign.
steps_begun=0
unset HATCH_BUILD_NO_HOOKS
: "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct)}"
export SOURCE_DATE_EPOCH PIP_DISABLE_PIP_VERSION_CHECK=1
export PIP_CONSTRAINT=$checkout/constraints.txt PIP_BUILD_CONSTRAINT=$checkout/constraints.txt
rm -rf "$work"
mkdir -p "$files"

echo "Building Aspen $version. The logs are in build/release."
git diff --quiet HEAD || echo "The build includes your uncommitted changes."
git ls-files --others --exclude-standard --directory --no-empty-directory | sed 's/^/Left out, because git does not track it: /'
step install_tools "Installing the build tools."
step build_source_archive "Building the source archive."
step build_wheel "Building the wheel. The first build takes about three minutes."
step build_debian_package "Building the Debian package."
step build_image "Building the image $image."
step write_checksums "Writing the checksums."

mkdir -p dist
rm -f dist/aspen_dns-*.{tar.gz,whl} dist/aspen_*.deb dist/aspen-image-*.tar.gz
mv "$files"/* dist
echo "Built these files in $((SECONDS / 60)) min $((SECONDS % 60)) s:"
du --human-readable --apparent-size dist/aspen* dist/SHA256SUMS
[[ -z $private_docker ]] || echo "The image is based on a locally built Debian 12, not on the Dockerfile's Python image."
