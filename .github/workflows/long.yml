# The tests that take too long to run before each merge. Each entry of the matrix is a target of the Makefile.
name: Long tests

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  target:
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        target: [test-programs, long-variants, long-devices, test-interop, test-torchtitan, test-versions, test-latest]
    env:
      TARGET: ${{ matrix.target }}
      TORCH: torch==2.16.0 --index-url https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      # test-versions creates its environments with micromamba, and the tests of buckets need SeaweedFS.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: micromamba create -q -y -p "$RUNNER_TEMP/seaweedfs" -c conda-forge seaweedfs
      # pyannote.audio reads its files with FFmpeg.
      - if: matrix.target == 'test-programs'
        run: sudo apt-get update && sudo apt-get install -y --no-install-recommends ffmpeg
      # The environments with CUDA builds of torch need the room.
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # The emulated hosts are network namespaces, which need root.
      - run: >-
          sudo env "PATH=$PATH:$RUNNER_TEMP/seaweedfs/bin" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" "TORCH=$TORCH"
          OMP_NUM_THREADS=1 PIP_NO_CACHE_DIR=1 make "$TARGET"
