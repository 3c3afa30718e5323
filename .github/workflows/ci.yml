name: CI

on:
  push:
    branches: [main]
  pull_request:
  # A new advisory needs no commit.
  schedule:
    - cron: "17 5 * * *"

permissions:
  contents: read

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      # Debian 12, with the oldest supported Rust.
      image: rust:1.95-bookworm
      # The tests create namespaces and mount file systems.
      options: --privileged
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/tests-run/

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: tests/run advisories
