"""The PG variables name the database."""

import os
from pathlib import Path

from annulus.django import databases

BASE_DIR = Path(__file__).resolve().parent.parent
SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "tracker.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "tracker",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": os.getenv("PGHOST", "127.0.0.1"),
        "PORT": os.getenv("PGPORT", "5432"),
        "NAME": os.getenv("PGDATABASE", "app"),
        "USER": os.getenv("PGUSER", "app"),
        "CONN_MAX_AGE": 600,
    }
}
DATABASES = databases(DATABASES["default"])
DATABASE_ROUTERS = ["annulus.django.Router"]
MIDDLEWARE += ["annulus.django.TenantMiddleware"]
ANNULUS = {
    "TABLES": BASE_DIR / "tables.toml",
    "ENDPOINTS": os.getenv("ANNULUS_ENDPOINTS"),
    "TENANT": lambda request: request.resolver_match.kwargs.get("team"),
}
