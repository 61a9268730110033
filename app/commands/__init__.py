"""The commands of `rykte` that set up and run a node. Those that ask running mirrors are in `app/plugin`.

Rykte runs a *mirror* on each node, which containerd asks for images before it goes to the registry.

`app/cli.py` lists all commands, and imports one only when it runs: `rykte init-secret` is the function `init_secret`
in `init_secret.py`. That function's docstring is its `--help`, so what concerns only a maintainer is in the module's.

**To set up a node,** an operator or the Helm chart runs these:

- `keygen` makes a key for the *key file*, the secret that all mirrors of a cluster share.
- `serve` runs the mirror. `serve_options.py` makes its options.
- `mirror` registers the mirror in containerd's *hosts.toml* files, which list the hosts to try for each registry.

Two commands derive secrets from the key file: `token` for clients such as skopeo, and `agent-config` for a *Serf
agent*, a separate program that can do the mirrors' gossip for them.

**Only the chart** runs the others, in pods of their own:

- `init-secret` creates the key if Helm could not.
- `init-sleeper` prepares the pods that keep images on a node.
- `untaint` lets workloads onto a new node once its mirror is ready.
- `next-image` holds an upgrade or a rollback in an air gap back until the nodes have its image.
- `uninstall` takes the mirror out of the hosts.toml files of all nodes. It shares `waiting.py` with `next-image`.

A command reports an expected failure as a `click.ClickException`, which prints the message without a traceback.
"""
