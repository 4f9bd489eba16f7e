"""The jobs' sitecustomize. It marks what Holdfast's modules log, and sets the row's way to start loader workers."""

import logging
import multiprocessing
import os


def record(*arguments, **keywords) -> logging.LogRecord:
    created = logging.LogRecord(*arguments, **keywords)
    if str(created.name).startswith("holdfast.") and created.levelno >= logging.WARNING:
        os.write(2, f"holdfast: {created.getMessage()}\n".encode())
    return created


logging.setLogRecordFactory(record)
if method := os.environ.get("START_METHOD"):
    multiprocessing.set_start_method(method)
