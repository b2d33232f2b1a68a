"""Settings for Django's own test suite, with its stock backend.

The working directory has the databases `app` and `other`: pointer files, or SQLite files with
EXTENSION=sqlite3. Pass --keepdb, because the test runner would otherwise delete them.
"""

import os


def database(name):
    path = os.path.abspath(f"{name}.{os.environ.get('EXTENSION', 'quorate')}")
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": path, "TEST": {"NAME": path}}


DATABASES = {"default": database("app"), "other": database("other")}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
SECRET_KEY = "only for tests"
USE_TZ = False
