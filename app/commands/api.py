"""Options, requests, errors and exit codes of the commands that send requests to a running node."""

import json
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from enum import IntEnum
from functools import wraps
from typing import Any, NoReturn, TypeVar

import click
import msgspec
import requests

from app.admin.documents import LEFT_OUT, Document, Failure
from app.commands.terminal import Block, Terminal, printable
from app.config.config import OPTIONS
from app.net.http_client import NoResponse, body_of, reason_of

# A cluster of 5,000 members fills about 1 MB.
_MAX_RESPONSE_BYTES = 32 * 1024 * 1024
#: The node waits for its peers for this part of `--timeout`, and for at most as long as the API allows.
_WAIT_SHARE, _MAX_WAIT_S = 0.4, 30

_D = TypeVar("_D", bound=Document)


class Exit(IntEnum):
    """The exit codes of all commands that ask a node."""

    WELL = 0
    FAULT = 1
    USAGE = 2
    NO_ANSWER = 3

    @classmethod
    def of(cls, *, has_fault: object = False, is_incomplete: object = False) -> "Exit":
        return cls.FAULT if has_fault else cls.NO_ANSWER if is_incomplete else cls.WELL


#: The end of the help text of these commands.
EXIT_CODES = "Exit codes: 0 all is well, 1 something is wrong, 2 invalid arguments, 3 no answer, or only a part of it."


class ApiError(click.ClickException):
    """A node did not respond, or its response is useless. The message says what to do."""

    exit_code = Exit.NO_ANSWER.value


class InvalidQuestion(ApiError):
    """The node has refused an argument of the command."""

    exit_code = Exit.USAGE.value


@contextmanager
def explained_errors(address: str, flag: str) -> Iterator[None]:
    """Turn the errors of a request into an `ApiError`. `flag` is the option that gives the address."""
    try:
        yield
    except (OSError, NoResponse, ValueError) as error:  # the library `requests` raises OSErrors
        raise ApiError(
            f"no usable response from {address} ({reason_of(error)}): is `rykte serve` running there? Give its"
            f" address by {flag} as http://HOST:PORT"
        ) from error


class Api:
    """Sends requests to a node. `base` is a URL or `host:port`. Methods raise `ApiError`."""

    def __init__(self, base: str, timeout_s: float) -> None:
        self.base = (base if "://" in base else f"http://{base}").rstrip("/")
        self.timeout_s = timeout_s

    def get(self, path: str, kind: type[_D], headers: Mapping[str, str] | None = None, **query: str | None) -> _D:
        """Return the response, which must be of this kind. Parameters that are None are not sent."""
        with explained_errors(self.base, "--api"), requests.Session() as session:
            session.trust_env = False  # the environment's proxy may not reach this node
            with session.get(
                f"{self.base}{path}", params=query, headers=headers, timeout=self.timeout_s, stream=True
            ) as response:
                if left_out := response.headers.get(LEFT_OUT):
                    click.echo(f"Warning: the response is too large. Entries left out: {printable(left_out)}", err=True)
                return self._decode(response.status_code, b"".join(body_of(response, _MAX_RESPONSE_BYTES)), kind)

    def collect(self, path: str, kind: type[_D], *, cluster: bool, **query: str | None) -> _D:
        """Return the response about this node, or about the cluster. The node waits for its peers less long than we."""
        wait = f"{min(self.timeout_s * _WAIT_SHARE, _MAX_WAIT_S):g}"
        return self.get(path, kind, None, scope="cluster" if cluster else None, wait=wait, **query)

    def _decode(self, status: int, body: bytes, kind: type[_D]) -> _D:
        if status == 401:
            raise ApiError(
                f"{self.base} requires a credential. For --nodes, give the mirrors' key file by --key-file, and"
                " compare the clocks. For --api, give the metrics port"
            )
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
            if status != 200:
                text = printable(msgspec.json.decode(body, type=Failure).error)
                raise InvalidQuestion(text) if status == 400 else ApiError(text)
            document = msgspec.json.decode(body, type=dict)
            try:
                return msgspec.convert(document, kind)
            except msgspec.ValidationError as error:
                raise ApiError(
                    f"the node's response can't be read ({printable(error)}): is it of another version than this"
                    " command (rykte --version)?"
                ) from error
        raise ApiError(
            f"{self.base} gives no status of Rykte (HTTP {status}): is --api the metrics address of a node, by"
            f" default port {OPTIONS['--metrics-addr'].default_value[1]}?"
        )


def finish(document: object, text: Iterable[Block], code: Exit, *, as_json: bool) -> NoReturn:
    """Print the document as JSON, or the text, and end the command."""
    if as_json:
        click.echo(json_text(document, indent=2))
    else:
        Terminal().show(text)
    sys.exit(code.value)


def json_text(document: object, indent: int | None = None) -> str:
    """Return JSON in ASCII, so that it has no control characters."""
    return json.dumps(msgspec.to_builtins(document), indent=indent)


cluster_option = click.option("--cluster", is_flag=True, help="Show all nodes, not only the one that is asked.")


def asks_node(command: Callable[..., None], timeout_s: float = 10.0) -> Callable[..., None]:
    """Add the options `--json`, `--api` and `--timeout` to a command. It gets the arguments `as_json` and `api`."""

    @click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
    @click.option(
        "--api",
        "base",
        default=f"http://127.0.0.1{OPTIONS['--metrics-addr'].default}",
        envvar="RYKTE_API",
        metavar="URL",
        help="The metrics address of the node.",
    )
    @click.option("--timeout", type=click.FloatRange(0.1, 600), default=timeout_s, help="Seconds to wait.")
    @wraps(command)
    def called(base: str, timeout: float, **more: Any) -> None:
        command(api=Api(base, timeout), **more)

    return called
