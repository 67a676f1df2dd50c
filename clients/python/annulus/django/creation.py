"""Test databases, which have the guard and enforcement but no ring."""

# mypy: allow-subclassing-any

import os
import shutil
import subprocess
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db.backends.postgresql import creation

from .config import config, with_server_options
from .scope import every_slot

_VARIABLES = {
    "password": "PGPASSWORD",
    "passfile": "PGPASSFILE",
    "sslmode": "PGSSLMODE",
    "sslrootcert": "PGSSLROOTCERT",
}


class DatabaseCreation(creation.DatabaseCreation):
    def create_test_db(self, *arguments: Any, **options: Any) -> Any:
        program = shutil.which(os.environ.get("ANNULUS_BIN", "annulus"))
        if program is None:
            raise ImproperlyConfigured(
                "the tests need the annulus program to install the guard; "
                "add it to PATH, or set ANNULUS_BIN to its path"
            )
        config().is_testing = True
        settings = self.connection.settings_dict
        stock = settings["OPTIONS"]
        # With --keepdb, new migrations run under enforcement.
        slots = ",".join(map(str, range(config().tables.slot_count)))
        entered = with_server_options(settings, f"-c annulus.entered=,{slots},")
        settings["OPTIONS"] = entered["OPTIONS"]
        try:
            name = super().create_test_db(*arguments, **options)
        finally:
            settings["OPTIONS"] = stock
            self.connection.close()
            self.connection.close_pool()
        self._prepare(program)
        return name

    def _prepare(self, program: str) -> None:
        self.connection.ensure_connection()
        info, given = (
            self.connection.connection.info,
            self.connection.get_connection_params(),
        )
        # The program connects only over TCP.
        host = "localhost" if info.host.startswith(("/", "@")) else info.host
        address = f"[{host}]:{info.port}" if ":" in host else f"{host}:{info.port}"
        command = [program, "postgres", "prepare-test", "--tables", str(config().path)]
        command += ["--database", info.dbname, "--user", info.user, address]
        if config().insecure_secrets:
            command.append("--insecure-secrets")
        login = {
            to: str(given[key]) for key, to in _VARIABLES.items() if given.get(key)
        }
        if info.password:
            login["PGPASSWORD"] = info.password
        done = subprocess.run(
            command,
            env={**os.environ, **login},
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise ImproperlyConfigured(
                f"`{' '.join(command)}` failed:\n{done.stdout}{done.stderr}"
            )

    def setup_worker_connection(self, _worker_id: int) -> None:
        config().is_testing = True
        super().setup_worker_connection(_worker_id)

    def serialize_db_to_string(self) -> Any:
        with every_slot():
            return super().serialize_db_to_string()
