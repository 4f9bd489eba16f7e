"""The small Trainer job as a script. `holdfast.benchmarks.testing.small_job` describes its options."""

from holdfast.benchmarks.testing.small_job import main

if __name__ == "__main__":
    main()
