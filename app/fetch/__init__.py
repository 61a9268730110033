"""Gets content from the peers for a client on this node. docs/explanation/internals.md follows one layer.

`app/herd/__init__.py` explains roots, parents and coordinators, and `wait.py` explains empty responses.

| File | What it does |
| --- | --- |
| `plan.py` | decides for one request which peer to try next, and when to fall back to the registry (pure) |
| `rounds.py`, `wait.py` | the plan's two state machines: one tries the holders, one waits for a parent (pure) |
| `steps.py` | the plan's events and actions (pure) |
| `order.py` | which layers containerd should get first (pure) |
| `settings.py` | the limits of these decisions, and of the bodies |
| `fetch.py` | does what the plan says, from the request to the last byte |
| `opener.py`, `transfer.py` | the parts of a `Fetch` that talk to a peer: one opens a source, one reads its body |
| `position.py`, `recorder.py` | the parts that keep its place in the content (pure), and that record what happens |
| `context.py`, `services.py` | the answers to the plan's questions, and what all requests share |
| `source.py` | the interface to `app/registry`: turns a request into a `Fetch`, and its result into a response |
| `resolver.py`, `race.py` | ask the directory's candidates whether they have the content |
| `comparison.py` | which holders of a tag to ask, and whose digest is the latest (pure) |
| `bodies.py` | moves and hashes bytes |
| `recent.py`, `rejections.py` | find peers whose unverified bytes containerd has rejected |
"""
