# Builds the wheels and the source distribution, tests each on its platform, and publishes them when a version tag is
# pushed. Manual runs do not publish. See CONTRIBUTING.md for the one-time setup.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:
  pull_request:
    paths: [.github/workflows/release.yml]

permissions: {}

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: false # a release must not be interrupted

env:
  MATURIN_VERSION: v1.16.0 # keep in sync with pyproject.toml

jobs:
  sdist:
    name: Version check, metadata and source distribution
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: .ci/check-version "$GITHUB_REF_NAME"
        if: github.ref_type == 'tag'
      - run: make notices
      - run: python3 .ci/pypi_readme.py
      - uses: PyO3/maturin-action@e83996d129638aa358a18fbd1dfb82f0b0fb5d3b # v1.51.0
        with:
          maturin-version: ${{ env.MATURIN_VERSION }}
          command: sdist
          args: --out dist
      - run: python3 .ci/try_package.py
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: texts
          path: |
            LICENSE-THIRD-PARTY
            README.md
            pyproject.toml
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: dist-source
          path: dist

  wheel:
    name: ${{ matrix.system.runner }} ${{ matrix.system.libc }}, Python ${{ matrix.python }}
    needs: sdist
    runs-on: ${{ matrix.system.runner }}
    timeout-minutes: 60
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        python: ["3.13", "3.14t"] # the first wheel (abi3) covers every supported version with a GIL
        system:
          - {target: x86_64, runner: ubuntu-24.04, libc: manylinux_2_28}
          - {target: aarch64, runner: ubuntu-24.04-arm, libc: manylinux_2_28}
          - {target: x86_64, runner: ubuntu-24.04, libc: musllinux_1_2}
          - {target: aarch64, runner: ubuntu-24.04-arm, libc: musllinux_1_2}
          - {target: x86_64, runner: macos-15-intel}
          - {target: aarch64, runner: macos-15}
          - {target: x64, runner: windows-latest}
          - {target: aarch64, runner: windows-11-arm}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: texts
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: ${{ matrix.python }}
      - uses: PyO3/maturin-action@e83996d129638aa358a18fbd1dfb82f0b0fb5d3b # v1.51.0
        with: # on Linux, this builds in a container that has several interpreters
          maturin-version: ${{ env.MATURIN_VERSION }}
          target: ${{ matrix.system.target }}
          manylinux: ${{ matrix.system.libc }}
          # As `make dist` does. The container has uv, and the action installs llvm-profdata.
          args: >-
            --release --locked --out dist --interpreter python${{ matrix.system.libc && matrix.python || '' }}
            ${{ matrix.system.libc == 'manylinux_2_28' && '--pgo' || '' }}
      - run: python .ci/try_package.py
        if: matrix.system.libc != 'musllinux_1_2'
      - run: >-
          docker run --rm -v "$PWD:/work" -w /work -e TEST_SERVER=/usr/bin/valkey-server "$IMAGE"
          sh -c "apk add --quiet valkey && python$VERSION .ci/try_package.py"
        if: matrix.system.libc == 'musllinux_1_2'
        env:
          IMAGE: quay.io/pypa/musllinux_1_2_${{ matrix.system.target }}
          VERSION: ${{ matrix.python }}
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: dist-${{ matrix.system.runner }}-${{ matrix.system.libc }}-${{ matrix.python }}
          path: dist

  test:
    name: make test-wheel on the oldest Python
    needs: wheel
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: dist-ubuntu-24.04-manylinux_2_28-3.13
          path: dist
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.10"
      - run: make PYTHON=python test-wheel

  publish:
    name: Publish to PyPI
    if: github.event_name == 'push' && startsWith(github.ref, 'refs/tags/v')
    needs: [sdist, wheel, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment:
      name: pypi # a maintainer must approve this
      url: https://pypi.org/p/redlock-rs
    permissions:
      id-token: write # for PyPI trusted publishing (no stored secret) and for signing the files
      attestations: write # records each file's build provenance
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          pattern: dist-*
          path: dist
          merge-multiple: true
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-path: dist/*
      - uses: pypa/gh-action-pypi-publish@7245906fb61fa33a13554f9d5fb856fe61758086 # v1.14.3
