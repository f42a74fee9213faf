# Each job prepares a Debian 12 container, and runs one command that also works in a checkout (tests/README.md).
# All of them need the full history: the version counts the commits, and the tests run earlier releases.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  DEBIAN_FRONTEND: noninteractive
  LANG: C.UTF-8

jobs:
  uncompiled:
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: [lint, source]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: &container
      # This is Debian 12 with git, and with the cargo that builds iroh for the nightly tier.
      image: rust:1-bookworm
      # The tests run as root, and create namespaces and loop devices. Their overlays need a /tmp that isn't one.
      options: --privileged --init --volume /tmp --volume /lib/modules:/lib/modules:ro
    steps:
      - &clone
        uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run ${{ matrix.job }}

  compile:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: *container
    steps:
      - *clone
      - uses: ./.github/actions/prepare
      - run: make wheel
      - uses: actions/upload-artifact@v5
        with:
          name: wheel
          path: build/wheel/*.whl
          if-no-files-found: error

  installed:
    name: ${{ matrix.job }}
    needs: compile
    strategy:
      fail-fast: false
      matrix:
        job: [wheel, system]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: *container
    steps:
      - *clone
      - uses: ./.github/actions/prepare
      - uses: actions/download-artifact@v5
        with:
          name: wheel
          path: build/wheel
      - run: make wheel WHEEL_FILE="$(echo build/wheel/*.whl)"
      - run: .ci/run ${{ matrix.job }}

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container: *container
    steps:
      - *clone
      - uses: ./.github/actions/prepare
      - run: make test-nightly
      - if: always()
        uses: actions/upload-artifact@v5
        with:
          name: nightly-logs
          path: |
            build/nightly/gate
            build/nightly/search
            build/release/*.log

  release:
    if: github.ref_type == 'tag'
    needs: [uncompiled, installed]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container: debian:12
    env:
      # The job uses the runner's Docker daemon, which may refuse the default API version of Debian's client.
      DOCKER_API_VERSION: "1.44"
    steps:
      - name: Prepare the container
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends build-essential ca-certificates debhelper docker.io git patchelf
          git config --system --add safe.directory '*'
      - *clone
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install Python
        run: |
          deploy/install-python.sh /opt/python
          ln -s /opt/python/bin/python3.15 /usr/local/bin
      - name: Check that the tag names this commit's version
        run: |
          version=$(python3.15 -I aspen/build.py)
          [ "v$version" = "$GITHUB_REF_NAME" ] || { echo "The tag is $GITHUB_REF_NAME, but the version is $version."; exit 1; }
      - run: make release
      - uses: actions/upload-artifact@v5
        with:
          name: release
          path: dist
          if-no-files-found: error

  # This job is separate so that the build, which runs other people's code, has no right to write.
  publish:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_REPO: ${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
          path: dist
      # GitHub replaces the tilde in the package's name with a dot, after which the checksum would name a missing file.
      - name: Name the files as GitHub will
        working-directory: dist
        run: |
          for file in *~*; do mv "$file" "${file//\~/.}"; done
          sed -i 's/~/./g' SHA256SUMS
      - name: Attach the files to the tag's release
        run: |
          (cd dist && sha256sum --check SHA256SUMS)
          gh release view "$GITHUB_REF_NAME" >/dev/null ||
            gh release create "$GITHUB_REF_NAME" --verify-tag --notes "CHANGELOG.md describes this release."
          gh release upload "$GITHUB_REF_NAME" dist/* --clobber
