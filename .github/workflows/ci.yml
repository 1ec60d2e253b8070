# This file only calls the Makefile's targets, so that every step can be repeated on any Linux machine.
name: CI

on: [push, pull_request]

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      # One commit is enough: the tests that read git's history belong to `make test-remaining`.
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test

  dist:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04 # This image has Helm.
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: make dist TAG="$GITHUB_REF_NAME" FILES_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: trimaran-${{ github.ref_name }}
          path: dist/
          if-no-files-found: error
