"""Convergence under failures, measured with a single-process simulator built from the runtime's own engine.

trace, methods, settings    which stage fails when, how it is recovered, and what is trained
simulator, campaign         the simulated runs, stored as one JSON line each
real, job                   six real ranks with SIGKILLs, whose losses must equal the simulator's
costs                       the time of a step and of a recovery in such jobs
results, measure, timing    figures derived from the stored runs
to_target                   the time to a target loss, from the runs and the costs
report, plots               Markdown tables and PNG plots
"""
