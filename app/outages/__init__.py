"""Finds out whether a registry is down.

containerd does not tell a mirror what a registry has responded, and one error says little: the registry may only be
restarting. So the mirror has containerd repeat a failed request, in a way that shows the error to the mirror, until the
registry responds or the failures have lasted for `MIN_OUTAGE_S`. Each node decides by itself.

Terms:

- *check*: a request that containerd sends to a registry for us, only so that we see the result.
- *failure*: a check's result that counts towards an outage, such as a 503 or no connection, but not 401, 404 or 429.
- *outage*: failures that have lasted for `MIN_OUTAGE_S`, or one check that has hung for so long. In an outage *behind
  the login*, the registry fails requests that have a pull secret, and still responds 401 to the others.
- *unresolved pull*: a pull that has got no digest from the registry, or none in time.
- *attempt*: one of the kubelet's tries to pull an image. It retries after 10 s at first, and after 5 minutes at most.

Read in this order:

1. `result.py`: what a check can find.
2. `health.py`: what begins and ends an outage. `registries.py` starts and repeats the checks, and `watch.py` notices
   the unresolved pulls that never come back to the mirror.
3. `check.py`: how containerd makes a check. `error_texts.py` reads its error, and `plain_words.py` cleans it.

`stale.py` remembers the attempts that got no digest, and `used.py` lists the registries that need a hosts.toml.
"""
