"""The HTTP interface of a mirror: it looks like a read-only registry, but serves what the cluster's nodes have.

Rykte runs a *mirror* on each node. containerd tries the hosts of its hosts.toml in order, and moves on when a request
fails. That file normally lists the mirror twice, with different path prefixes:

    the mirror (/v2/…) ──► the registry ──► the mirror (/last/v2/…) ──► the registry again

So the mirror need not have everything: after an error, containerd asks the registry. That is also how the registry gets
to approve each pull, since we decline its name and its manifests. The hard part is to fail in the right way, so that
containerd really moves on, and the pod reads the true error if the registry fails too.

A request passes these WSGI layers until one responds:

1. `EntryLayer` (entries.py) removes the path's prefix, and responds to containerd's login.
2. `AccessLayer` (app/access/layer.py) turns away requests without a valid credential.
3. `FastLayer` (views.py) hands requests by digest to `ContentHandler` (content.py).
4. `MessageLayer` (views.py) responds to the messages that mirrors send each other.
5. Flask (views.py) gets the rest, and hands requests by tag to the same `ContentHandler`.

None of them sends content itself. They return a `Body`, whose `send_to` the server calls (app/server/connection.py).

Begin with content.py, which decides what a request gets. It relies on the other files in this order:

    parsing.py     turns a request into a `Query`, with oci.py (the spec) and containerd.py (containerd's versions)
    tickets.py     keeps containerd waiting, and gets the pod's pull secret from it
    doctor.py      names the requests of `rykte doctor`
    hints.py       chooses the error with which we decline
    record.py      counts and logs the request, as a hit, a miss, a bypass or refused

Terms:

- A *local client* is any client but a mirror, usually this node's containerd. A *peer* is the mirror of another node.
- An *entry* is one of our places in hosts.toml. The *plain* entry comes before the registry. The *last* entry comes
  behind it, so a request that arrives there has just failed at the registry.
- A *source* is a place where content may be: this node's store, a running download, or the peers (app/source.py).
- A *name* is a registry, a repository, and a tag or a digest (`Key`).
- To *resolve* a name is to say which digest it has. containerd begins each pull with a HEAD request that asks for this.
- To *decline* a request is to respond with an error that sends the client to its next host. We decline after a *miss*,
  when no source delivers, and as a *refusal*, when a rule says that we must not serve.
- A *hint* is a text for the pod's events. containerd gets it in place of a 404 when we decline.
- A *check* finds out whether a registry works: we let containerd repeat a request there (app/outages).
- A *cause* is the error with which a pull has failed at the registry, as a check has found it.
- A *ticket* connects the requests that containerd sends while it waits for one response, or logs in for it.
"""
