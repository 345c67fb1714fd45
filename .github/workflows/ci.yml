name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target: [lint, lint-scripts, test, test-ci, test-current-ci]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: |
            requirements-cpu.lock
            tests/requirements/emulated.lock
      - uses: actions/setup-node@v6
        if: matrix.target == 'lint-scripts'
        with:
          node-version: 26
      - name: Install the sandbox of the code reward
        if: startsWith(matrix.target, 'test')
        run: |
          sudo make programs PROGRAMS=bwrap:bubblewrap
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0  # Ubuntu 24.04 denies bubblewrap its namespaces
      - run: make ${{ matrix.target }}
