import os

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        # The only line that concerns Quorate. The application also runs on an SQLite file.
        "NAME": os.environ.get("DATABASE", "blog.quorate"),
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},
    }
}
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["blog"]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"]},
}
ROOT_URLCONF = "blog.urls"
TIME_ZONE = "Europe/Rome"
