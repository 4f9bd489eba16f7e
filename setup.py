"""Maps the top-level folders onto one import package; all other metadata is in pyproject.toml."""

from setuptools import find_packages, setup

ROOTS = ("proto", "ckpt", "runtime", "launcher", "examples", "benchmarks")
PUBLIC = "runtime/public"  # installed as the top-level package
FOLDERS = [*ROOTS, *(f"{root}.{sub}" for root in ROOTS for sub in find_packages(root, exclude=["public"]))]

setup(
    packages=["holdfast", *(f"holdfast.{folder}" for folder in FOLDERS)],
    package_dir={"holdfast": PUBLIC, **{f"holdfast.{root}": root for root in ROOTS}},
    package_data={"": ["py.typed", "*.pyi", "*.proto", "*.c", "maps/*.toml", "page/*"]},
)
