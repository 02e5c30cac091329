name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 5 * * 1"

permissions:
  contents: read

jobs:
  test:
    name: First tier
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # upgrade tests run earlier releases from their commits
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - if: github.event_name != 'schedule'
        run: make test
      # Users get the newest dependencies from pip, not our pinned ones, so the weekly run tests those.
      - if: github.event_name == 'schedule'
        run: make test-newest
