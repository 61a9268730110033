"""The commands of `rykte` that set up and run a node. Those that ask running mirrors are in `app/plugin`.

Rykte runs a *mirror* on each node, which containerd asks for images before it goes to the registry. `app/cli.py`
imports a command's module only when that command runs, and expects a click command of the module's name in it. The
docstring of a click command is its `--help`, so what concerns only a maintainer is in the module's docstring.

**To set up a node,** an operator or the Helm chart runs these:

- `keygen` makes a key for the *key file*, the secret that all mirrors of a cluster share.
- `serve` runs the mirror.
- `mirror` enters the mirror into containerd's *hosts.toml* files, which list the hosts to try for each registry.

Two commands derive secrets from the key file: `token` for clients such as skopeo, and `agent_config` for a *Serf
agent*, a separate program that can do the mirrors' gossip for them.

**Only the chart** runs the others, in pods of their own:

- `init_secret` creates the key if Helm could not.
- `init_sleeper` prepares the pods that keep images on a node.
- `untaint` lets workloads onto a new node once its mirror is ready.
- `uninstall` takes the mirror out of the hosts.toml files of all nodes.

A command reports an expected failure as a `click.ClickException`, which prints the message without a traceback.
"""
