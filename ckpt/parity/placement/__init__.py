"""Placement: which host stores the parity of which bytes. The coordinator computes it and all hosts read it. No I/O.

redundancy  the code's parameters and the Placement value     groups  divides hosts into groups that share stripes
stripes     divides one group's images into stripes           place   combines these into a Placement
"""
