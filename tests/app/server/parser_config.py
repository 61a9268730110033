"""gunicorn's settings, for tests that run the server without its master process."""

from gunicorn.config import Config as GunicornConfig

from app.server.connection import PARSER_SETTINGS


def parser_config() -> GunicornConfig:
    config = GunicornConfig()
    for name, value in PARSER_SETTINGS.items():
        config.set(name, value)
    return config
