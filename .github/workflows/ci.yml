# Runs the checks that need no root. `.ci/run` adds the system tests (see CONTRIBUTING.md).
# The actions' inputs: https://github.com/actions/checkout and https://github.com/actions/setup-python
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 25
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # some tests run the last release from the git history
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: requirements-dev.txt
      - run: make lint
      - run: make types
      - run: make test
      - run: make test-costly
