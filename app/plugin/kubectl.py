"""Runs kubectl."""

import shutil

import click


class KubectlError(click.ClickException):
    """kubectl has failed, or has reached no mirror. The message says what to do."""

    exit_code = 3  # `Exit.NO_ANSWER`


def kubectl_command(*words: str, **flags: str | None) -> list[str]:
    """Return a command of kubectl, with those flags that have a value. Raises `KubectlError`."""
    if (program := shutil.which("kubectl")) is None:
        raise KubectlError("kubectl is not in the PATH: install it. Commands that ask a mirror also work with --api")
    return [program, *words, *(f"--{name}={value}" for name, value in flags.items() if value)]
