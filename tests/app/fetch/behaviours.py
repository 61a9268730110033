"""Behaviours of fake peers that depend on the request, made from those of `lab/fakes/peers.py`."""

from gevent import socket

from lab.fakes.peers import Behaviour, FakePeer, Request


def at_first(first: Behaviour, *, times: int, then: Behaviour) -> Behaviour:
    """Return a peer that handles so many requests in one way, and all later ones in another."""

    def behave(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        respond = first if len(peer.requests) <= times else then
        return respond(peer, connection, request)

    return behave


def by_method(*, head: Behaviour, get: Behaviour) -> Behaviour:
    """Return a peer that handles GET requests in another way than HEAD requests."""

    def behave(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        respond = get if request.method == "GET" else head
        return respond(peer, connection, request)

    return behave
