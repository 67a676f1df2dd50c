"""The Python counter, which calls other instances over TLS."""

import runpy
import ssl
from functools import partial
from unittest.mock import patch

from annulus.exclusive import Slots
from harness.paths import ROOT

with patch("annulus.exclusive.Slots", partial(Slots, tls=ssl.create_default_context())):
    runpy.run_path(f"{ROOT}/clients/python/examples/counter.py", run_name="__main__")
