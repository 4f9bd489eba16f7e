# Runs the parts of .ci/run side by side. tests/unit/project/test_ci.py checks that the two lists agree.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  part:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [check, test-project, test, test-jobs, test-cuda, interop-smoke, titan-smoke, transformers4-smoke]
    env:
      PART: ${{ matrix.part }}
      TORCH: torch==2.16.0 --index-url https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      # .ci/run installs SeaweedFS with it.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The emulated hosts are network namespaces, which need root.
      - run: sudo env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" "TORCH=$TORCH" .ci/run "$PART"
