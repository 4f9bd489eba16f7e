"""The search for state that no snapshot includes. Warnings, verdicts and `holdfast check` all read it.

    observer.py      when a search runs
    unprotected.py   what it reports: changed_values.py and not_given.py have its rules
    places.py        the script's variables and everything that they lead to, classified
    coverage.py      what the protected objects include
    digests.py       whether a value has changed; iterators.py does that for iterators
    budget.py        how much a search reads; mapped.py finds the arrays that are files

Invariant: the search only reports. It restores nothing, and runs none of the user's code.
"""
