name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      # Debian 12, with the oldest supported Rust.
      image: rust:1.100-bookworm
      # The tests create namespaces and mount file systems.
      options: --privileged
    steps:
      - uses: actions/checkout@v7
      - uses: Swatinem/rust-cache@v2
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: .ci/run
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs
          path: target/tests-run/

  stable:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup update stable
      - uses: Swatinem/rust-cache@v2
      - run: cargo +stable test --locked

  # The demo starts a cluster of real daemons, and fails if two nodes own the VIP at once or a fault has no recovery.
  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 30
    container:
      image: rust:1.100-bookworm
      # The demo creates namespaces.
      options: --privileged
    steps:
      - uses: actions/checkout@v7
      - uses: Swatinem/rust-cache@v2
      - run: cargo run --locked -- demo

  # The steps of `tests/run full` and the fuzzers, with seeds from the date.
  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container:
      image: rust:1.100-bookworm
      options: --privileged
    strategy:
      fail-fast: false
      matrix:
        command:
          - lint
          - lint-extra
          - manual
          - unit
          - e2e -- --skip mutated_files
          - sim --from "${HAMESH_TEST_SEED}000000" --minutes 60
          - model
          - mutants
          - fuzz
        include:
          # Other seeds find the known differences between the parsers; see tests/README.md.
          - command: interop mutated_files
            environment: HAMESH_TEST_SEED=1
          # It fails if a frozen process still answers after its lease.
          - command: bench gate
            environment: HAMESH_BENCH_PROFILE=test
    steps:
      - uses: actions/checkout@v7
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ strategy.job-index }}
      # The runner's user owns the checkout, so git would refuse to read it as root.
      - run: chown -R root .
      - name: Fetch the previous release, for the upgrade tests
        if: startsWith(matrix.command, 'e2e')
        run: git fetch --depth 1 origin "$(cat tests/formats/previous-release)"
      # The latest ansible-core needs a newer Python than Debian 12's.
      - if: startsWith(matrix.command, 'e2e')
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - if: matrix.command == 'lint'
        uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: date -u +HAMESH_TEST_SEED=%Y%m%d%nPROPTEST_RNG_SEED=%Y%m%d | tee -a "$GITHUB_ENV"
      - run: ${{ matrix.environment }} tests/run ${{ matrix.command }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ strategy.job-index }}
          path: |
            /tmp/hamesh-e2e-*/*/*.log
            target/fuzz/*.log
            target/fuzz/artifacts/

  # The remaining tests that a release needs; see deploy/package/RELEASING.md.
  nightly-release:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      options: --privileged
      # The Kubernetes machines keep the upper layers of their overlays here, which cannot be on the container's own overlay.
      volumes: [/tmp]
    strategy:
      fail-fast: false
      matrix:
        command: [fresh, kubernetes, release]
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      # The runner's user owns the checkout, so git would refuse to read it as root.
      - run: chown -R root .
      - name: Fetch the previous release, for the upgrade tests
        if: matrix.command == 'release'
        run: git fetch --depth 1 origin "$(cat tests/formats/previous-release)"
      # Without the target, the test would pass and list arm64 as NOT RUN.
      - if: matrix.command == 'release'
        run: rustup target add aarch64-unknown-linux-gnu
      - run: tests/run ${{ matrix.command }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.command }}
          path: |
            /tmp/hamesh-kubernetes-*/*/*.log
            /tmp/hamesh-kubernetes-*/*/var/log/*.log
            /var/tmp/hamesh-*/*.log

  # A new advisory needs no commit, so this job also runs every night.
  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
      - run: tests/run advisories
