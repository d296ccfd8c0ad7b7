# Pre-merge checks. These are the same `make test` and `make check` that developers run locally.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions: {}

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: make test and make check
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: | # .venv uses the last version; the first is for testing an older Python
            3.10
            3.13
      - run: rustup toolchain install stable --profile minimal --component clippy,rustfmt
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0 # or the packet loss tests are skipped
      - run: .ci/run

  user:
    name: make ${{ matrix.targets }} on ${{ matrix.runner }}, Python ${{ matrix.python }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-24.04, python: "3.10", targets: demo test}
          - {runner: macos-15, python: "3.14", targets: demo test test-slow test-timing test-timing-matrix test-timing-dependents}
          - {runner: ubuntu-24.04, python: "3.14t", targets: test-free-threaded}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: ${{ matrix.python }}
      - run: rustup toolchain install stable --profile minimal
      - run: make PYTHON=python $TARGETS
        env:
          TARGETS: ${{ matrix.targets }}

  oldest-rust:
    name: make check-oldest-rust
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: make check-oldest-rust

  windows:
    name: Engine tests on Windows
    runs-on: windows-latest
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - run: rustup toolchain install stable --profile minimal
      - run: .ci/engine
        shell: bash
