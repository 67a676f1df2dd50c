"""The stubs of the modules that the type checker skips."""

import importlib.util
import subprocess
import sys
import unittest

from .common import ROOT

PACKAGE = ROOT / "clients/python/annulus"


class Stubs(unittest.TestCase):
    def test_every_unchecked_module_has_a_stub(self):
        listed = (ROOT / ".ci/unchecked-files").read_text().split()
        modules = {
            (ROOT / path).stem for path in listed if (ROOT / path).parent == PACKAGE
        }
        self.assertEqual({stub.stem for stub in PACKAGE.glob("*.pyi")}, modules)

    @unittest.skipUnless(importlib.util.find_spec("mypy"), "needs mypy")
    def test_the_stubs_match_the_modules(self):
        # Naming the package itself would pull in every module, with or without a stub.
        modules = [f"annulus.{stub.stem}" for stub in PACKAGE.glob("[!_]*.pyi")]
        options = ["--mypy-config-file", "tests/stubtest.ini"]
        done = subprocess.run(
            [sys.executable, "-m", "mypy.stubtest", *options, *modules],
            cwd=PACKAGE.parent,
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_the_package_and_its_stub_export_the_same_names(self):
        def exports(name):
            namespace = {"__package__": "annulus"}
            exec((PACKAGE / name).read_text(), namespace)  # noqa: S102
            return {name: namespace[name] for name in namespace["__all__"]}

        self.assertEqual(exports("__init__.pyi"), exports("__init__.py"))
