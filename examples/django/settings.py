"""Connects to DATABASE_URL, by default the write endpoint of `synapsedb up`."""

import os
from urllib.parse import unquote, urlparse

url = urlparse(os.environ.get("DATABASE_URL", "postgresql://synapsedb:synapsedb@127.0.0.1:5002/synapsedb"))

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": url.path[1:],
        "USER": url.username,
        "PASSWORD": unquote(url.password or ""),
        "HOST": url.hostname,
        "PORT": url.port,
    }
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["tracker"]
USE_TZ = True
