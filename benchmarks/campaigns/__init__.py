"""Pass/fail campaigns: long series of faults that a job must survive."""
