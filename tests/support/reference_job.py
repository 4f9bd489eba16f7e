"""The fixed job whose processor time is the unit of tests/costs.txt. Changing it invalidates the budget.

Like the tests, it starts an interpreter, forks, touches new memory and runs Python code. It uses only the standard
library, so that a slower Holdfast cannot make the tests look cheaper.
"""

import ast
import os

SOURCE = "def scale(values, factor=2):\n    return {key: value * factor for key, value in values.items()}\n" * 300

if __name__ == "__main__":
    tree = ast.parse(SOURCE)
    for _ in range(4):
        if not os.fork():
            compile(ast.unparse(tree), "reference", "exec")
            ast.dump(tree)
            os._exit(0)
        os.wait()
