#!/usr/bin/env bash
# Builds the Debian package in dist/. `make deb` runs this script, which needs micromamba.
#
# Debian's Python is too old, so /usr/lib/aspen is a whole Python installation from conda-forge, with Aspen and its
# dependencies in the versions of constraints.txt. deploy/install.sh stages the remaining files, as it does for
# `make install`. debhelper then packages them, following the other files in this directory.
#
#   WHEEL_FILE             a compiled wheel of Aspen to package instead of building one
#   DEBFULLNAME, DEBEMAIL  the maintainer of the package                [the author of the last commit]
#   PIP_ARGS               extra arguments for pip
set -euo pipefail
shopt -s extglob
umask 022

source_dir="$(cd "$(dirname "$0")/../.." && pwd)"
work="$source_dir/build/deb"
stage="$work/source/stage"
debian="$work/source/debian"
home=/usr/lib/aspen
python="$stage$home/bin/python"
stdlib="$stage$home/lib/python$(<"$source_dir/.python-version")"
site_packages="$stdlib/site-packages"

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
  local tools=(build-essential debhelper patchelf)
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

stage_python() {
  DESTDIR="$stage" "$source_dir/deploy/install-python.sh" "$home"
  # As in a virtual environment, the packages in a user's home must not replace Aspen's.
  echo "include-system-site-packages = false" >"$stage$home/pyvenv.cfg"
}

stage_program() {
  # The compiled modules are cached between builds, in the same place as for `make wheel`.
  env -u HATCH_BUILD_NO_HOOKS ASPEN_COMPILED_FOLDER="${ASPEN_COMPILED_FOLDER:-$source_dir/build/compiled}" \
    PIP_CONSTRAINT="$source_dir/constraints.txt" PIP_BUILD_CONSTRAINT="$source_dir/constraints.txt" \
    "$python" -I -m pip install --quiet --disable-pip-version-check --no-warn-script-location --no-compile \
    --root-user-action ignore ${PIP_ARGS:-} "${WHEEL_FILE:-$source_dir}[acme,notifications]"
  compgen -G "$site_packages/aspen_dns__mypyc.*.so" >/dev/null ||
    fail "the modules were not compiled. Check that the C compiler, ${CC:-gcc}, works."
  # Remove the paths of this machine. The linker records the library folder of the Python that compiled the modules.
  rm "$site_packages"/aspen_dns-*.dist-info/direct_url.json
  # Only the first call erases the text, and only the second removes the entry.
  find "$site_packages"/aspen* -name '*.so' -exec patchelf --set-rpath '' {} \; -exec patchelf --remove-rpath {} \;
  for command in aspen aspen-node; do
    # pip writes a preamble of three lines if the path is long or has a space.
    sed -i -e "1c#!$home/bin/python" -e "2,3{/^'/d}" "$stage$home/bin/$command"
    install -D "$stage$home/bin/$command" "$stage/usr/bin/$command"
  done
}

# Keeps only what a server needs. Python then loads Debian's zlib, libffi and so on, which get security updates.
trim_python() (
  cd "$stage$home"
  mv conda-meta "$work"
  rm -r !(bin|lib|ssl|pyvenv.cfg) bin/!(aspen*|python|python3|python3.+([0-9])) ssl/!(cert.pem|certs)
  # Debian 12 has no mpdecimal, and its OpenSSL and Expat lack functions that this Python calls.
  rm -r lib/!("${stdlib##*/}"|libcrypto.so.*|libssl.so.*|libexpat.so.*|libmpdec.so.*)
  cd "$stdlib"
  rm -r config-* ctypes/macholib curses ensurepip idlelib sqlite3 test tkinter turtle* venv ./*.orig LICENSE.txt
  rm lib-dynload/{_curses,_sqlite3,_tkinter,readline,_test,_ctypes_test,_xx,xx}*
  rm -r site-packages/{pip,pip-*,conda-site.pth,README.txt}
)

stage_other_files() {
  for files in help-files files; do
    env -u SYSUSERSDIR -u TMPFILESDIR -u UNITDIR DESTDIR="$stage" PREFIX=/usr ZSHDIR=/usr/share/zsh/vendor-completions \
      "$source_dir/deploy/install.sh" $files
  done
}

write_debian_directory() {
  local name="${DEBFULLNAME:-$(last_commit %an)}"
  local email="${DEBEMAIL:-$(last_commit %ae)}"
  local maintainer="${name:-Aspen maintainers} <${email:-$(id -un)@$(uname -n)}>"
  mkdir -p "$debian/source"
  cp "$source_dir"/deploy/debian/{rules,lintian-overrides,postinst,prerm,postrm} "$debian"
  cp "$source_dir/CHANGELOG.md" "$work/source"
  echo "3.0 (quilt)" >"$debian/source/format"
  printf 'Source: aspen\nMaintainer: %s\n' "$maintainer" >"$debian/control"
  sed '/^Source:/d' "$source_dir/deploy/debian/control" >>"$debian/control"
  "$python" -IB "$source_dir/deploy/debian/metadata.py" copyright "$work/conda-meta" >"$debian/copyright"
  cat >"$debian/changelog" <<CHANGELOG
aspen ($version) unstable; urgency=medium

  * Built from the upstream source. See changelog.gz for the changes.

 -- $maintainer  $(date --utc --rfc-email --date="@$SOURCE_DATE_EPOCH")
CHANGELOG
}

check_inputs
install_build_tools
: "${SOURCE_DATE_EPOCH:=$(last_commit %ct)}"
export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(date +%s)}"
rm -rf "$work"

if [[ -n "${WHEEL_FILE:-}" ]]; then
  echo "[1/3] Staging $WHEEL_FILE, its dependencies and Python."
else
  echo "[1/3] Compiling Aspen and staging its dependencies and Python. The first build takes about three minutes."
fi
stage_python
stage_program
trim_python
stage_other_files

echo "[2/3] Writing the package's metadata."
version="$("$python" -IB "$source_dir/deploy/debian/metadata.py" version)"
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
