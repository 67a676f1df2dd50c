"""Usage: python_programs.py URL PROGRAM..

Runs each program's rounds in a thread, and prints its name after each round.
"""

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator

import django_programs
import limits_program
import redis_py_program

PAUSE = 0.1
PROGRAMS: dict[str, Callable[[str], Iterator[None]]] = {
    "redis-py": redis_py_program.rounds,
    "django-cache": django_programs.cache_rounds,
    "django-redis": django_programs.django_redis_rounds,
    "limits": limits_program.rounds,
    "django-clear": django_programs.clear_rounds,
}


def repeat(name: str, url: str) -> None:
    for _ in PROGRAMS[name](url):
        os.write(sys.stdout.fileno(), f"{name}\n".encode())
        time.sleep(PAUSE)


def fail(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


if __name__ == "__main__":
    url, *names = sys.argv[1:]
    django_programs.configure(url)
    threading.excepthook = fail
    for name in names:
        threading.Thread(target=repeat, args=(name, url)).start()
