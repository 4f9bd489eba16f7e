"""Input as people save and type it. Every command and every path argument of the Python API reads through here.

    values     paths, sizes, durations and numbers        text      UTF-8 text files; JSON
    table      CSV as spreadsheets write it               records   Holdfast's own files, which may be damaged
    limits     the size and nesting limits                terminal  printing users' text; closed pipes

Every refusal is an InputError. docs/reference/cli.md#values states the rules for users.
"""
