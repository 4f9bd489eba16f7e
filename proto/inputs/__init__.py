"""Input as people save and type it. Every command and every path argument of the Python API reads through here.

    values     paths, sizes, durations and numbers        text      text files in any common encoding; JSON
    table      CSV as spreadsheets write it               causes    why a file is not what its name says
    limits     the size and nesting limits                terminal  printing users' text; closed pipes; locales

Every refusal is an InputError. docs/reference/inputs.md states the rules for users.
"""
