# Each job prepares a Debian 12 container, and runs commands that also work in a checkout (tests/README.md).
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      release:
        description: The full hash of a commit to publish as a release. Without one, the nightly tier runs.

permissions:
  contents: read

env:
  DEBIAN_FRONTEND: noninteractive
  LANG: C.UTF-8

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ (github.event_name == 'push' || github.event_name == 'pull_request') && 90 || 360 }}
    container:
      # This is Debian 12 with git, and with the cargo that builds iroh for the nightly tier.
      image: rust:1-bookworm
      # The tests run as root, and create namespaces and loop devices. Their overlays need a /tmp that isn't one.
      options: --privileged --init --volume /tmp --volume /lib/modules:/lib/modules:ro
    steps:
      - &clone
        uses: actions/checkout@v5
        with:
          ref: ${{ inputs.release }}
          fetch-depth: 0 # The tests run earlier releases.
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run
      - if: github.event_name == 'schedule' || (github.event_name == 'workflow_dispatch' && !inputs.release)
        run: make test-nightly
      - if: always()
        uses: actions/upload-artifact@v5
        with:
          name: nightly-logs
          if-no-files-found: ignore
          path: |
            build/nightly/gate
            build/nightly/search
            build/release/*.log

  release:
    if: inputs.release
    needs: test
    outputs:
      version: ${{ steps.check.outputs.version }}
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
      - name: Check that this commit has the version of a release
        id: check
        run: |
          version=$(python3.15 -I aspen/build.py)
          case $version in *+*) echo "$version isn't the version of a release."; exit 1 ;; esac
          echo "version=$version" >>"$GITHUB_OUTPUT"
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
      COMMIT: ${{ inputs.release }}
      VERSION: ${{ needs.release.outputs.version }}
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
      - name: Publish the files
        run: |
          (cd dist && sha256sum --check SHA256SUMS)
          gh release create "v$VERSION" dist/* --target "$COMMIT" --notes "CHANGELOG.md describes this release."
