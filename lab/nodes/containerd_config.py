"""The texts of config.toml for the lab's containerds.

The kubelet pulls through containerd's *CRI plugin*. In containerd 2.1 and later, that plugin passes each pull on to
another plugin, the *transfer service*, unless it is set to discard layers after unpacking them. Whichever of the two
downloads a layer can fetch several ranges of it at once, which are called *chunks*. Each has its own settings for that.
"""

from pathlib import Path

#: The size of the chunks in `_SMALL_CHUNKS`. It is so small that even the layers of tests have many chunks.
CHUNK_BYTES = 1 << 20

_CONFIG_TEMPLATE = """\
version = {version}
root = "{home}/root"
state = "{home}/state"
{settings}

[grpc]
  address = "{home}/containerd.sock"

[plugins."io.containerd.internal.v1.opt"]
  path = "{home}/opt"
"""

_CRI_IN_CONFIG_VERSION_2 = """
[plugins."io.containerd.grpc.v1.cri".containerd]
  snapshotter = "{snapshotter}"

[plugins."io.containerd.grpc.v1.cri".registry]
  config_path = "{certs_dir}"
"""

_CRI_IN_CONFIG_VERSION_3 = """
[plugins."io.containerd.nri.v1.nri"]
  disable = true

[plugins."io.containerd.cri.v1.images"]
  snapshotter = "{snapshotter}"

[plugins."io.containerd.cri.v1.images".registry]
  config_path = "{certs_dir}"
"""

_SMALL_CHUNKS = f"""
[plugins."io.containerd.transfer.v1.local"]
  max_concurrent_downloads = 4
  concurrent_layer_fetch_buffer = {CHUNK_BYTES}
"""

#: The chunks that docs/how-to/large-images.md advises for the transfer service.
ADVISED_CHUNKS = """\
[plugins."io.containerd.transfer.v1.local"]
  max_concurrent_downloads = 8
  concurrent_layer_fetch_buffer = 8388608
"""

#: The chunks that docs/how-to/large-images.md advises for the CRI plugin, on nodes that discard layers.
ADVISED_CRI_CHUNKS = """\
[plugins."io.containerd.cri.v1.images"]
  max_concurrent_downloads = 8
  concurrent_layer_fetch_buffer = 8388608
"""


def base_config(version: int, home: Path, settings: str) -> str:
    """Return a configuration that keeps all of containerd's files in `home`. `settings` are further top-level lines."""
    return _CONFIG_TEMPLATE.format(version=version, home=home, settings=settings)


def node_plugins(version: int, certs_dir: Path, snapshotter: str, *, in_chunks: bool) -> str:
    """Return the sections that a Kubernetes node needs in addition to `base_config`."""
    template = _CRI_IN_CONFIG_VERSION_2 if version == 2 else _CRI_IN_CONFIG_VERSION_3
    cri_sections = template.format(certs_dir=certs_dir, snapshotter=snapshotter)
    return cri_sections + _SMALL_CHUNKS if in_chunks else cri_sections


def with_discarded_layers(config: str) -> str:
    """Return the configuration with `discard_unpacked_layers`, which belongs in the same section as `snapshotter`."""
    return config.replace("  snapshotter =", "  discard_unpacked_layers = true\n  snapshotter =")


def with_second_certs_dir(config: str, certs_dir: Path) -> str:
    """Return the configuration with a list as its `config_path`: `certs_dir`, and a directory that does not exist."""
    return config.replace(f'"{certs_dir}"', f'"{certs_dir}:{certs_dir}.other"')


def with_advised_chunks(config: str) -> str:
    return f"{config}\n{ADVISED_CHUNKS}"


def with_advised_cri_chunks(config: str) -> str:
    """Return the configuration with `ADVISED_CRI_CHUNKS`, put into the existing section: TOML allows no second one."""
    heading = ADVISED_CRI_CHUNKS.splitlines(keepends=True)[0]
    return config.replace(heading, ADVISED_CRI_CHUNKS)
