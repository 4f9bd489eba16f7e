"""Protects the training loops of frameworks. Each has one folder, which automatic.py and tables.py register:

table.py         its tested versions, and the private names and patches that Holdfast relies on
hooks.py         wraps its entry point for --protect, without importing the framework
integration.py   an Integration (interface.py), which calls the Driver (driver.py) at the right points of its loop
"""
