"""Convergence under failures, measured with a single-process simulator built from the runtime's own engine.

trace, methods, settings    which stage fails when, how it is recovered, and what is trained
simulator, campaign         the simulated runs, stored as one JSON line each
real, job                   six real ranks with SIGKILLs, whose losses must equal the simulator's
results, measure, timing    figures derived from the stored runs
report, plots               Markdown tables and PNG plots
"""
