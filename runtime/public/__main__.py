"""`python -m holdfast` is the `holdfast` command."""

import runpy

if __name__ == "__main__":
    runpy.run_module("holdfast.launcher.cli", run_name="__main__")
