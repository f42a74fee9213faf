#!/usr/bin/env bash
# Installs what `make test-containers` needs to run a private Docker daemon and a private Kubernetes cluster. It needs
# root, Debian and micromamba. The daemons are only unpacked into build/containers, so that no service is installed.
set -euo pipefail
cd "$(dirname "$0")/.."

[[ $EUID -eq 0 ]] || { echo "Private daemons need root. To use your own, see tests/README.md."; exit 1; }
scripts/test-programs.sh mmdebstrap iptables conntrack
checkout=$PWD
mkdir -p build/containers
cd build/containers

if [[ ! -d debian ]]; then
  echo "Unpacking Docker and containerd."
  rm -rf debian.partial
  mkdir debian.partial
  (cd debian.partial && apt-get download -qq docker.io docker-registry containerd runc containernetworking-plugins)
  for package in debian.partial/*.deb; do
    dpkg --extract "$package" debian.partial
    rm "$package"
  done
  mv debian.partial debian
fi

if [[ ! -e conda/.installed ]]; then
  command -v micromamba >/dev/null || { echo "Install micromamba, which provides Kubernetes, Helm and Compose."; exit 1; }
  echo "Installing Kubernetes, Helm and Compose."
  # Later versions of Kubernetes support neither the containerd of Debian 12 nor cgroup v1.
  micromamba create --yes --quiet --prefix "$PWD/conda" --override-channels --channel conda-forge \
    docker-compose kubernetes-helm kubernetes-{server,node,client}=1.34
  touch conda/.installed
fi

# This file system takes the place of the Dockerfile's base images, so that no image has to be pulled.
if [[ ! base.tar -nt ../../.python-version ]]; then
  echo "Building a Debian base image, which takes a few minutes."
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' 'Identifier: Packages' | sed -n 1p)
  [[ $mirror ]] || { echo "apt knows no Debian mirror. Run apt-get update."; exit 1; }
  rm -rf python
  DESTDIR=$PWD/python ../../deploy/install-python.sh /opt/python
  unshare --mount mmdebstrap --quiet --variant=essential --include=ca-certificates,passwd \
    --customize-hook='sync-in python/opt /opt' \
    --customize-hook='ln -s /opt/python/bin/python /opt/python/bin/python3 "$1/usr/local/bin"' \
    bookworm base.partial.tar "deb $mirror bookworm main"
  mv base.partial.tar base.tar
  rm -r python
fi

# The private daemon has no network, so the image is built from these files.
if [[ ! wheels/.downloaded -nt ../../constraints.txt || ! wheels/.downloaded -nt ../../pyproject.toml ]]; then
  echo "Downloading the Python packages of the image."
  "$checkout/.venv/bin/python" - >requirements.txt <<'EOF'
import pathlib, tomllib
file = tomllib.loads(pathlib.Path("../../pyproject.toml").read_text())
project = file["project"]
extras = project["optional-dependencies"]
print(*file["build-system"]["requires"], *project["dependencies"], *extras["acme"], *extras["notifications"], sep="\n")
EOF
  rm -rf wheels
  "$checkout/.venv/bin/pip" download --quiet --dest wheels --only-binary :all: \
    --requirement requirements.txt --constraint ../../constraints.txt
  touch wheels/.downloaded
fi
