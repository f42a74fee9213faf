#!/usr/bin/env bash
# Builds the Debian package in dist/. `make deb` runs this script.
#
# deploy/install.sh stages the files, as it does for `make install`. debhelper then packages them, following the
# other files in this directory. The package contains Aspen's Python dependencies in the versions of constraints.txt.
#
#   WHEEL_FILE             a compiled wheel of Aspen to package instead of building one
#   DEBFULLNAME, DEBEMAIL  the maintainer of the package                [the author of the last commit]
#   PIP_ARGS               extra arguments for pip
set -euo pipefail
umask 022

source_dir="$(cd "$(dirname "$0")/../.." && pwd)"
work="$source_dir/build/deb"
stage="$work/source/stage"
debian="$work/source/debian"

fail() {
  echo "make deb: $*" >&2
  exit 1
}

check_inputs() {
  command -v dpkg-query >/dev/null || fail "building the package needs Debian or one of its derivatives."
  [[ -n "${WHEEL_FILE:-}" ]] || return 0
  [[ -f "$WHEEL_FILE" ]] || fail "WHEEL_FILE=$WHEEL_FILE doesn't exist."
  [[ "${WHEEL_FILE##*/}" == aspen_dns-*-cp3*.whl ]] ||
    fail "WHEEL_FILE=$WHEEL_FILE is not a compiled wheel of Aspen. \`make wheel\` builds one in build/wheel."
}

install_build_tools() {
  local tools=(build-essential debhelper python3-venv python3-dev)
  local missing=()
  for tool in "${tools[@]}"; do
    dpkg-query --show --showformat='${db:Status-Status}\n' "$tool" 2>/dev/null | grep -qx installed || missing+=("$tool")
  done
  ((${#missing[@]})) || return 0
  ((EUID == 0)) || fail "some build tools are missing. Install them with: sudo apt-get install ${missing[*]}"
  echo "Installing the build tools: ${missing[*]}"
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" </dev/null >/dev/null
}

# Prints a field of the last commit, or nothing if the source is not a git checkout.
last_commit() {
  git --git-dir="$source_dir/.git" log -1 --format="$1" 2>/dev/null || true
}

stage_files() {
  # The compiled modules are cached between builds, in the same place as for `make wheel`.
  env -u HATCH_BUILD_NO_HOOKS -u SYSUSERSDIR -u TMPFILESDIR -u UNITDIR \
    ASPEN_COMPILED_FOLDER="${ASPEN_COMPILED_FOLDER:-$source_dir/build/compiled}" \
    DESTDIR="$stage" PREFIX=/usr ZSHDIR=/usr/share/zsh/vendor-completions PYTHON="$python" BYTECODE=no \
    "$source_dir/deploy/install.sh" install
  compgen -G "$site_packages/aspen_dns__mypyc.*.so" >/dev/null ||
    fail "the modules were not compiled. Check that the C compiler, ${CC:-gcc}, works."
}

write_debian_directory() {
  local name="${DEBFULLNAME:-$(last_commit %an)}"
  local email="${DEBEMAIL:-$(last_commit %ae)}"
  local maintainer="${name:-Aspen maintainers} <${email:-$(id -un)@$(uname -n)}>"
  mkdir -p "$debian/source"
  cp "$source_dir"/deploy/debian/{rules,postinst,prerm,postrm} "$debian"
  cp "$source_dir/CHANGELOG.md" "$work/source"
  echo "3.0 (quilt)" >"$debian/source/format"
  printf 'Source: aspen\nMaintainer: %s\n' "$maintainer" >"$debian/control"
  sed '/^Source:/d' "$source_dir/deploy/debian/control" >>"$debian/control"
  "$python" -IB "$source_dir/deploy/debian/metadata.py" copyright "$site_packages" >"$debian/copyright"
  cat >"$debian/changelog" <<CHANGELOG
aspen ($version) unstable; urgency=medium

  * Built from the upstream source. See changelog.gz for the changes.

 -- $maintainer  $(date --utc --rfc-email --date="@$SOURCE_DATE_EPOCH")
CHANGELOG
}

check_inputs
install_build_tools
# The compiled modules work with only one minor version of Python, so name that version instead of `python3`.
python="$(realpath /usr/bin/python3)"
site_packages="$stage/usr/lib/aspen/lib/${python##*/}/site-packages"
: "${SOURCE_DATE_EPOCH:=$(last_commit %ct)}"
export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(date +%s)}"
rm -rf "$work"

if [[ -n "${WHEEL_FILE:-}" ]]; then
  echo "[1/3] Staging $WHEEL_FILE and its dependencies."
else
  echo "[1/3] Compiling Aspen and staging its dependencies. The first build takes about ten minutes."
fi
stage_files

echo "[2/3] Writing the package's metadata."
version="$("$python" -IB "$source_dir/deploy/debian/metadata.py" version "$site_packages")"
write_debian_directory

echo "[3/3] Packaging version $version. The log is in build/deb/build.log."
if ! (cd "$work/source" && env -u MAKEFLAGS -u DESTDIR dpkg-buildpackage --build=binary --no-sign) >"$work/build.log" 2>&1; then
  tail -n 20 "$work/build.log" >&2
  fail "dpkg-buildpackage failed."
fi
package="$(basename "$work"/aspen_*.deb)"
mkdir -p "$source_dir/dist"
# Keep only the newest package, so that dist/aspen_*.deb names one file.
rm -f "$source_dir"/dist/aspen_*.deb
mv "$work/$package" "$source_dir/dist"
echo "Built dist/$package. Install it with: apt-get install ./dist/$package"
