#!/usr/bin/env bash
# Installs or uninstalls Aspen on a machine with systemd. `make install` and `make uninstall` run this script.
# Packages that provide the program in PREFIX/lib/aspen themselves, as that of `make deb` does, can use two more
# commands: `help-files` installs the manual page and shell completion, and `files` installs everything else.
# For an upgrade, `prepare` does the slow half of `install` while the node runs, and `install-prepared` does the rest.
#
#   PREFIX      installation prefix                                      [/usr/local]
#   DESTDIR     staging directory, for building a package                [none]
#   PYTHON      Python interpreter, version 3.15 or newer                [python3]
#   EXTRAS      optional dependencies, separated by commas               [acme,notifications]
#   WHEEL_FILE  a wheel of Aspen to install instead of building one      [none]
#   PIP_ARGS    extra arguments for pip, such as --no-index --find-links=… for an offline installation
#   UNITDIR, SYSUSERSDIR, TMPFILESDIR: systemd's directories, if they are not under PREFIX
#   ZSHDIR: the directory of zsh's completion functions, if it is not PREFIX/share/zsh/site-functions
#
# Existing files in /etc/aspen, /var/lib/aspen and /var/backups/aspen are never overwritten or deleted.
set -euo pipefail
# The service runs as its own user, which must be able to read the program.
umask 022
# Python must not import anything from the current directory.
export PYTHONSAFEPATH=1

source_dir="$(cd "$(dirname "$0")/.." && pwd)"
prefix="${PREFIX:-/usr/local}"
destdir="${DESTDIR:-}"
python="${PYTHON:-python3}"
extras="${EXTRAS-acme,notifications}"
home="$prefix/lib/aspen"
prepared_version="$destdir$home.prepared/source-version"
share="$prefix/share/aspen"
doc="$prefix/share/doc/aspen"
unitdir="${UNITDIR:-$prefix/lib/systemd/system}"
sysusersdir="${SYSUSERSDIR:-$prefix/lib/sysusers.d}"
tmpfilesdir="${TMPFILESDIR:-$prefix/lib/tmpfiles.d}"
man="$prefix/share/man/man1"
bash_completion="$prefix/share/bash-completion/completions/aspen"
zsh_completion="${ZSHDIR:-$prefix/share/zsh/site-functions}/_aspen"
fish_completion="$prefix/share/fish/vendor_completions.d/aspen.fish"
units=("$source_dir"/deploy/systemd/*.{service,socket,timer})

prepare_program() {
  "$python" -c 'import sys; sys.exit(sys.version_info < (3, 15))' || {
    echo "Aspen needs Python 3.15 or newer. Set PYTHON=…, or see docs/how-to/install.md for how to get it." >&2
    exit 1
  }
  # The virtual environment links to this path. A link on the way to it may be in a home, which the service can't enter.
  python="$("$python" -c 'import os, sys; print(os.path.realpath(sys._base_executable))')"
  mkdir -p "$destdir$prefix/lib" "$destdir$prefix/bin"
  case "$python" in
    /root/* | /home/*)
      echo "The service can't access $python, which is under /root or /home. See docs/how-to/install.md for one that it can." >&2
      exit 1
      ;;
  esac
  rm -rf "$destdir$home.new" "$destdir$home.prepared"
  [[ -n "${WHEEL_FILE:-}" ]] || echo "Building Aspen. With a C compiler, this takes about three minutes on two cores."
  # Build in another directory, so that a running node is not disturbed.
  "$python" -m venv "$destdir$home.new"
  PIP_CONSTRAINT="$source_dir/constraints.txt" PIP_BUILD_CONSTRAINT="$source_dir/constraints.txt" \
    "$destdir$home.new/bin/pip" install --quiet --disable-pip-version-check --no-warn-script-location \
    --no-compile ${PIP_ARGS:-} "${WHEEL_FILE:-$source_dir}${extras:+[$extras]}"
  "$destdir$home.new/bin/python" -IB -c "import aspen.build; print(aspen.build.describe())"
  # The service doesn't need pip. Also remove the record of the source directory's path.
  "$destdir$home.new/bin/python" -m pip uninstall --quiet --yes --disable-pip-version-check pip
  rm -f "$destdir$home.new"/lib/python*/site-packages/aspen*.dist-info/direct_url.json
  # Replace the temporary path with the final one.
  grep -rlIF "$destdir$home.new" "$destdir$home.new/bin" "$destdir$home.new/pyvenv.cfg" |
    xargs -r sed -i "s#$destdir$home.new#$home#g"
  # Compile the bytecode now, because the service can't write to this directory.
  local jobs=0
  [[ -w /dev/shm ]] || jobs=1 # Parallel compilation needs /dev/shm, which a chroot may lack.
  "$python" -m compileall -q -j "$jobs" -s "$destdir$home.new" -p "$home" "$destdir$home.new/lib"
  mv "$destdir$home.new" "$destdir$home.prepared"
}

source_version() {
  ASPEN_BUILD_VERSION='' "$python" "$source_dir/aspen/build.py"
}

# The units and the manual come from the source directory, so it must still have the version that was prepared.
check_prepared() {
  local problem
  if [[ ! -f "$prepared_version" ]]; then
    problem="Nothing is prepared in $destdir$home.prepared."
  elif [[ "$(<"$prepared_version")" != "$(source_version)" ]]; then
    problem="Version $(<"$prepared_version") is prepared, but the source has version $(source_version)."
  else
    return 0
  fi
  echo "$problem The installed version is unchanged. Run \`make prepare\` first." >&2
  exit 1
}

install_program() {
  rm -rf "$destdir$home.old"
  [[ ! -e "$destdir$home" ]] || mv "$destdir$home" "$destdir$home.old"
  mv "$destdir$home.prepared" "$destdir$home"
  rm -rf "$destdir$home.old" "$destdir$home/source-version"
  # Copies, not links: SELinux gives a service network access only if its entry script has the label of a bin directory.
  install -m 0755 "$destdir$home"/bin/{aspen,aspen-node} "$destdir$prefix/bin"
}

# Generates the manual page and the shell completion from the installed program, so that they always match it.
install_help() {
  local installed_python=("$destdir$home/bin/python" -IB -X utf8)
  local aspen=("${installed_python[@]}" "$destdir$home/bin/aspen")
  "${installed_python[@]}" "$source_dir/scripts/manual_page.py" "$doc" | write_file "$man/aspen.1"
  ln -sfn aspen.1 "$destdir$man/aspen-node.1"
  _ASPEN_COMPLETE=source_bash "${aspen[@]}" | write_file "$bash_completion"
  _ASPEN_COMPLETE=source_fish "${aspen[@]}" | write_file "$fish_completion"
  # zsh looks for `#compdef` in the first line, so delete the blank lines.
  _ASPEN_COMPLETE=source_zsh "${aspen[@]}" | sed '/^$/d' | write_file "$zsh_completion"
  # zsh loads this file at the first Tab. The script only defines a function, so call it to complete that Tab too.
  echo '_aspen_completion "$@"' >>"$destdir$zsh_completion"
}

write_file() {
  install -D -m 0644 /dev/null "$destdir$1"
  cat >"$destdir$1"
}

install_files() {
  install -d "$destdir$unitdir" "$destdir$sysusersdir" "$destdir$tmpfilesdir" "$destdir$doc"
  install -d -m 0750 "$destdir/etc/aspen"
  for unit in "${units[@]}"; do
    sed "s#/usr/local/#$prefix/#g" "$unit" >"$destdir$unitdir/$(basename "$unit")"
    chmod 0644 "$destdir$unitdir/$(basename "$unit")"
  done
  install -m 0644 "$source_dir/deploy/systemd/aspen.sysusers.conf" "$destdir$sysusersdir/aspen.conf"
  install -m 0644 "$source_dir/deploy/systemd/aspen.tmpfiles.conf" "$destdir$tmpfilesdir/aspen.conf"
  install -m 0644 "$source_dir/LICENSE" "$destdir$doc"
  install -D -m 0644 -t "$destdir$share/prometheus" "$source_dir"/deploy/prometheus/{prometheus,alerts}.yml
  install -D -m 0644 -t "$destdir$share/grafana" "$source_dir/deploy/grafana/aspen.json"
  install -D -m 0644 -t "$destdir$share/proxies" "$source_dir"/deploy/{nginx/nginx.conf,haproxy/haproxy.cfg}
  # Install the manual and its images.
  (cd "$source_dir/docs" && find . -type f \( -name '*.md' -o -name '*.svg' -o -name '*.png' \) \
    -exec install -D -m 0644 {} "$destdir$doc/{}" \;)
  for file in aspen.toml aspen.env; do
    [[ -e "$destdir/etc/aspen/$file" ]] ||
      install -m 0640 "$source_dir/deploy/systemd/$file" "$destdir/etc/aspen/$file"
  done
}

update_systemd() {
  [[ -z "$destdir" && -d /run/systemd/system ]] || return 0
  if [[ "$1" == install ]]; then
    systemd-sysusers "$sysusersdir/aspen.conf"
    systemd-tmpfiles --create "$tmpfilesdir/aspen.conf"
  fi
  systemctl daemon-reload
}

case "${1:-}" in
  prepare)
    prepare_program
    source_version >"$prepared_version"
    echo "Now stop the node, and run: make install-prepared"
    ;;
  install | install-prepared)
    if [[ $1 == install ]]; then prepare_program; else check_prepared; fi
    install_program
    install_help
    install_files
    update_systemd install
    if [[ -n "$destdir" ]]; then
      echo "Aspen is staged in $destdir for packaging. It will run from $home."
    else
      echo "Aspen is installed in $home."
      if [[ $1 == install ]]; then
        echo "To create a cluster, run: aspen setup"
        echo "To join one, run: aspen setup --join TICKET"
      fi
    fi
    ;;
  help-files)
    install_help
    ;;
  files)
    install_files
    ;;
  uninstall)
    if [[ -z "$destdir" && -d /run/systemd/system ]]; then
      names=("${units[@]##*/}")
      systemctl stop "${names[@]/@./@*.}" 2>/dev/null || true # aspen@*.service matches the template's instances
      systemctl disable "${names[@]}" 2>/dev/null || true
    fi
    for unit in "${units[@]}"; do rm -f "$destdir$unitdir/$(basename "$unit")"; done
    rm -f "$destdir$sysusersdir/aspen.conf" "$destdir$tmpfilesdir/aspen.conf"
    rm -f "$destdir$prefix/bin/aspen" "$destdir$prefix/bin/aspen-node"
    rm -f "$destdir$man/aspen.1" "$destdir$man/aspen-node.1"
    rm -f "$destdir$bash_completion" "$destdir$zsh_completion" "$destdir$fish_completion"
    rm -rf "${destdir}$home"{,.new,.prepared,.old} "${destdir}$share" "${destdir}$doc"
    update_systemd uninstall
    echo "Aspen has been uninstalled. Its settings in /etc/aspen and its data in /var/lib/aspen were kept."
    ;;
  *)
    echo "usage: $0 install|prepare|install-prepared|files|help-files|uninstall" >&2
    exit 2
    ;;
esac
