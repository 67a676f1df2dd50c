"""The ``DATABASES`` and ``ANNULUS`` settings."""

import os
import threading
from collections.abc import Callable, Mapping
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS
from django.utils.module_loading import import_string

from ..client import Client
from ..psycopg.connecting import Address, Login, require_own_host
from ..psycopg.passwords import is_unprotected
from ..psycopg.routing import Routing
from .tables import Tables

# A second connection to the configured host, for use beside a tenant's transaction.
SHARED_ALIAS = "shared"
_OPT_IN = 'ANNULUS["INSECURE_SECRETS"]'

_DEFAULTS: dict[str, Any] = {
    "TABLES": None,
    "ENDPOINTS": None,
    "RING": "shards",
    "CLIENT": {},
    "TENANT": None,
    "TEXT_TENANTS": False,
    "ADDRESS": None,
    "TIMEOUT": 30.0,
    "INSECURE_SECRETS": False,
}


def _migrated_shard() -> str | None:
    return os.environ.get("ANNULUS_SHARD_ADDRESS")


def databases(default: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """The ``DATABASES`` setting, given the stock settings of the shared tables' writer."""
    if not default.get("AUTOCOMMIT", True):
        raise ImproperlyConfigured("annulus.django needs AUTOCOMMIT to be True")
    stock = dict(default)
    if shard := _migrated_shard():
        stock["HOST"], stock["PORT"] = Address.parse(shard)
        stock["NAME"] = os.environ.get("PGDATABASE", stock.get("NAME"))
        stock = with_server_options(stock, os.environ.get("PGOPTIONS", ""))
    shared = {"ATOMIC_REQUESTS": False, "TEST": {"MIRROR": DEFAULT_DB_ALIAS}}
    return {
        DEFAULT_DB_ALIAS: {**stock, "ENGINE": "annulus.django"},
        SHARED_ALIAS: {**stock, **shared, "ENGINE": "annulus.django.shared_backend"},
    }


def with_server_options(database: Mapping[str, Any], added: str) -> dict[str, Any]:
    """A database's settings, with more of libpq's ``options``."""
    options = dict(database.get("OPTIONS", {}))
    options["options"] = f"{options.get('options', '')} {added}"
    return {**database, "OPTIONS": options}


def _function(value: Callable[..., Any] | str | None) -> Callable[..., Any] | None:
    return import_string(value) if isinstance(value, str) else value


class Config:
    """The process's settings and its client. Thread-safe."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        if unknown := sorted(given.keys() - _DEFAULTS.keys()):
            raise ImproperlyConfigured(
                f"ANNULUS has the key {unknown[0]}, expected one of {', '.join(_DEFAULTS)}"
            )
        self._given = {**_DEFAULTS, **given}
        if self._given["TABLES"] is None:
            raise ImproperlyConfigured(
                'set ANNULUS["TABLES"] to the tables file\'s path'
            )
        self.path = self._given["TABLES"]
        self.tables = Tables(self.path)
        self.ring_name: str = self._given["RING"]
        self.timeout: float = self._given["TIMEOUT"]
        self.text_tenants: bool = self._given["TEXT_TENANTS"]
        self.insecure_secrets: bool = self._given["INSECURE_SECRETS"]
        # `annulus postgres migrate` has entered the shard's slots for the whole session.
        self.is_migrating = bool(_migrated_shard())
        self.is_testing = False
        self._routing: Routing | None = None
        self._logins: dict[tuple[Address, str, str], Login] = {}
        self._lock = threading.Lock()

    @property
    def has_ring(self) -> bool:
        """If not, the configured host serves everything."""
        is_off = self.is_migrating or self.is_testing
        return bool(self._given["ENDPOINTS"]) and not is_off

    def tenant_hook(self) -> Callable[..., Any]:
        """The function that finds a request's tenant."""
        if hook := _function(self._given["TENANT"]):
            return hook
        raise ImproperlyConfigured('TenantMiddleware needs ANNULUS["TENANT"]')

    def routing(self) -> Routing:
        """Starts the client at the first call."""
        with self._lock:
            if self._routing is None:
                given = self._given
                ring = Client(given["ENDPOINTS"], given["RING"], **given["CLIENT"])
                address = _function(given["ADDRESS"])
                self._routing = Routing(ring, address, self.timeout)
            return self._routing

    def login(self, address: Address, database: Mapping[str, Any]) -> Login:
        """All threads share it, because under ASGI each request has a new thread."""
        key = address, database["NAME"], database["USER"]
        if key not in self._logins:
            arguments = {"password": database["PASSWORD"], **database["OPTIONS"]}
            is_exposed = is_unprotected(arguments) and not self.insecure_secrets
            opt_in = _OPT_IN if is_exposed else None
            self._logins.setdefault(key, Login(address, opt_in))
        return self._logins[key]

    def check_password_route(self, arguments: Mapping[str, Any]) -> None:
        """Applies the shards' rule to a login at the configured host, given libpq's arguments."""
        if is_unprotected(arguments) and not self.insecure_secrets:
            require_own_host(arguments, _OPT_IN)

    def close(self) -> None:
        """Stops the client."""
        if self._routing and self._routing.ring:
            self._routing.ring.close()


_current: tuple[object, Config] | None = None
_lock = threading.Lock()


def config() -> Config:
    """Follows ``override_settings``."""
    global _current
    given = getattr(settings, "ANNULUS", {})
    with _lock:
        if _current is None or _current[0] is not given:
            new = Config(given)
            if _current:
                new.is_testing = _current[1].is_testing
                _current[1].close()
            _current = given, new
        return _current[1]
