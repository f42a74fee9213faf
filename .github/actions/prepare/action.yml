name: Prepare the container
description: Installs what .ci/run needs in a Debian 12 container.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get update
        apt-get install --yes --no-install-recommends kmod
        modprobe br_netfilter
        git config --system --add safe.directory '*'
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # Services in the tests run this Python, so it must be outside the home directories.
    - name: Install Python
      shell: bash
      run: |
        deploy/install-python.sh /opt/python
        ln -s /opt/python/bin/python3.15 /usr/local/bin
    # The fault tests compile C23 with `cc`, and Debian's GCC is too old for that.
    - name: Install GCC
      shell: bash
      run: |
        micromamba create --quiet --yes --prefix /opt/gcc --override-channels --channel conda-forge gcc=16
        ln -s /opt/gcc/bin/gcc /usr/local/bin/cc
    - uses: actions/setup-node@v5
      with:
        node-version: 26
        package-manager-cache: false
